"""A program whose state class differs between releases, and a node that runs them."""

PROGRAM = """
import itertools
import msgspec
from actorkit import State, StateActor, added, command, downcasts, field, published, query, upcasts

fresh = itertools.count().__next__

class Address(msgspec.Struct):
    city: str = ""
    {nested}

class Profile(State):
    visits: int = 0
    address: Address = field(default_factory=Address)
    {fields}

class User(StateActor[Profile], version={version}):
    @command
    def run(self, code: str) -> None:
        exec(code, {{"self": self, "state": self.state}})

    @query
    def read(self, code: str) -> str:
        return repr(eval(code, {{"state": self.state}}))

    @published
    def shown(self) -> str:
        return repr(self.state)
{rest}
"""
NAME = "name: str = ''"


class Site:
    """One node, and one user on it."""

    def __init__(self, cluster, releases, name):
        self.cluster = cluster
        self._releases = releases
        self._release = releases[name]

    @classmethod
    async def start(cls, simulated_cluster, releases, name="first"):
        cluster = await simulated_cluster(releases[name], shards=1)
        cluster.allow_errors("entity.handler_failed|entity.recovery_failed|readmodel.stream_skipped")
        site = cls(cluster, releases, name)
        await site.run("state.name = 'Ann Lee'")
        return site

    async def deploy(self, name):
        self._release = self._releases[name]
        await self.cluster.deploy(self._release)

    def on_node(self, work):
        return self.cluster.on(self._release, lambda system: work(system, system.get(self._release.User, "ann")))

    def run(self, code):
        return self.on_node(lambda system, user: user.run(code))

    def read(self, code):
        return self.on_node(lambda system, user: user.read(code))
