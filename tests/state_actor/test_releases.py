"""A changed state class: the check at the start, migration, rolling deploys and rollbacks."""

import sys

import pytest

from actorkit import HandlerFailed
from actorkit.errors import EventMismatch, RecoveryFailed
from actorkit.testing import Release
from tests.state_actor.site import NAME, PROGRAM, Site

UPCASTER = """
@upcasts(User, version=1)
def split(fields):
    fields["names"] = fields.pop("name").split()
    return fields
"""
DOWNCASTER = """
@downcasts(User, version=1)
def join(fields):
    fields["name"] = " ".join(fields.pop("names"))
    return fields
"""
DROPS_NAME = """
@upcasts(User, version=1)
def give_token(fields):
    del fields["name"]
    return fields | {"token": fresh()}
"""
NAMES = "names: list[str] = field(default_factory=list)"
WITH_EVENTS = """
from actorkit import Event, PersistentActor, State, applies, command

class Visited(Event):
    pass

class Profile(State):
    @applies(Visited)
    def visited(self, event: Visited) -> None:
        pass

class User(PersistentActor[Profile, Visited]):
    @command
    def run(self, code: str) -> None:
        self.emit(Visited())
"""
RELEASES = {
    "first": {},
    "added": {"fields": f"{NAME}\n    mail: str = added(default='none')"},
    "other_defaults": {"fields": "name: str = 'nobody'\n    mail: str = added(default='other')"},
    "token": {"fields": f"{NAME}\n    token: int = added(default_factory=fresh)"},
    "nested_token": {"nested": "token: int = added(default_factory=fresh)"},
    "upcast_token": {"fields": "token: int = field(default_factory=fresh)", "version": 2, "rest": DROPS_NAME},
    "tags": {"fields": f"{NAME}\n    tags: set[int] = added(default_factory=set)"},
    "nested": {"nested": "street: str = added(default='')"},
    "forgot_added": {"fields": f"{NAME}\n    mail: str = ''"},
    "retyped": {"fields": "name: int = 0"},
    "removed": {"fields": ""},
    "no_upcaster": {"fields": NAMES, "version": 2},
    "downcasting": {"fields": NAMES, "version": 2, "rest": UPCASTER + DOWNCASTER},
    "second": {"fields": NAMES, "version": 2, "rest": UPCASTER},
    "second_added": {"fields": f"{NAMES}\n    mail: str = added(default='')", "version": 2, "rest": UPCASTER},
    "other_upcaster": {"fields": NAMES, "version": 2, "rest": UPCASTER.replace("split()", "upper().split()")},
}


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    defaults = {"nested": "", "fields": NAME, "version": 1, "rest": ""}
    texts = {name: PROGRAM.format(**defaults | changes) for name, changes in RELEASES.items()}
    found = {}
    for name, text in (texts | {"events": WITH_EVENTS}).items():
        folder = tmp_path_factory.mktemp(name)
        (folder / "profiles.py").write_text(text)
        found[name] = Release("profiles", at=folder)
    assert "profiles" not in sys.modules
    return found


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("forgot_added", r"(?s)User, state.*'mail'.*added\(default"),
        ("retyped", r"(?s)'name'.*User\(StateActor\[\.\.\.\], version=2\)"),
        ("removed", r"(?s)'name'.*@upcasts\(User, version=1\)"),
        ("no_upcaster", r"@upcasts\(User, version=1\)"),
        ("events", "both a PersistentActor and a StateActor"),
    ],
)
async def test_an_incompatible_class_does_not_start(simulated_cluster, releases, name, says):
    site = await Site.start(simulated_cluster, releases)
    with pytest.raises(EventMismatch, match=says):
        await site.deploy(name)
    await site.deploy("first")
    assert await site.read("state.name") == "'Ann Lee'"


async def test_an_entity_with_events_does_not_become_a_state_actor(simulated_cluster, releases):
    site = await Site.start(simulated_cluster, releases, "events")
    with pytest.raises(EventMismatch, match="both a PersistentActor and a StateActor"):
        await site.deploy("first")
    await site.deploy("events")


async def test_an_old_release_keeps_the_field_of_a_new_one(simulated_cluster, releases):
    site = await Site.start(simulated_cluster, releases)
    await site.deploy("added")
    assert await site.read("state.mail") == "'none'"
    await site.run("state.mail = 'ann@example.org'")
    await site.deploy("first")
    await site.run("state.visits += 1")
    with pytest.raises(HandlerFailed):
        await site.run("self.delete(); 1 / 0")
    with pytest.raises(HandlerFailed):
        await site.on_node(lambda system, user: system.atomically(user.run("self.delete()"), user.run("1 / 0")))
    await site.run("state.visits += 1")
    await site.deploy("added")
    assert await site.read("state.visits, state.mail") == "(2, 'ann@example.org')"
    await site.deploy("first")
    await site.run("self.delete(); self.state.visits = 9")
    await site.deploy("added")
    assert await site.read("state.visits, state.mail") == "(9, 'none')"


async def test_an_old_release_does_not_change_a_record_with_a_new_field_inside(simulated_cluster, releases):
    site = await Site.start(simulated_cluster, releases)
    await site.deploy("nested")
    await site.run("state.address.street = 'High Street'")
    await site.deploy("first")
    await site.run("state.visits += 1")
    with pytest.raises(HandlerFailed, match=r"newer release.*Profile\.address"):
        await site.run("state.address.city = 'Leeds'")
    await site.deploy("nested")
    assert await site.read("state.visits, state.address.street") == "(1, 'High Street')"


@pytest.mark.parametrize("way", ["command", "transaction", "message"])
@pytest.mark.parametrize("earlier", ["nothing", "deletion"])
async def test_a_choice_of_the_default_outlasts_that_default(simulated_cluster, releases, way, earlier):
    site = await Site.start(simulated_cluster, releases, "added")

    async def choose(system, user):
        bob = system.get(releases["added"].User, "bob")
        deletions = []
        if earlier == "deletion":
            deletions.append(bob.run("self.delete()"))
        if way == "transaction":
            await system.atomically(*deletions, bob.run("state.name = ''"), user.run("pass"))
            return
        for deletion in deletions:
            await deletion
        if way == "command":
            await bob.run("state.name = ''")
        else:
            await user.run("self.send(self.get(type(self), 'bob').run('pass'))")

    await site.on_node(choose)
    await site.cluster.heal()
    await site.deploy("other_defaults")
    user = releases["other_defaults"].User
    assert (
        await site.on_node(lambda system, _: system.get(user, "bob").read("state.name, state.mail")) == "('', 'none')"
    )
    assert await site.on_node(lambda system, _: system.get(user, "new").read("state.name")) == "'nobody'"


@pytest.mark.parametrize("name", ["token", "nested_token", "upcast_token"])
async def test_a_value_that_the_record_lacks_is_stored_by_the_next_command(simulated_cluster, releases, name):
    site = await Site.start(simulated_cluster, releases)
    await site.deploy(name)
    with pytest.raises(HandlerFailed):
        await site.on_node(lambda system, user: system.atomically(user.run("pass"), user.run("1 / 0")))
    await site.run("pass")
    seen = await site.read("state")
    await site.deploy(name)
    assert await site.read("state") == seen
    await site.run("assert self.version == 2")
    await site.run("assert self.version == 2")


async def test_a_whole_record_is_not_stored_again(simulated_cluster, releases):
    site = await Site.start(simulated_cluster, releases)
    await site.deploy("tags")
    # These collide in a set, so each decoding changes their order.
    await site.run("state.tags |= {7, 15, 23}")
    for name in ("tags", "first", "tags"):
        await site.deploy(name)
        await site.run("assert self.version == 2")
        await site.run("assert self.version == 2")


async def test_an_added_field_is_not_removed_without_a_version(simulated_cluster, releases):
    site = await Site.start(simulated_cluster, releases, "added")
    with pytest.raises(EventMismatch, match="'mail'"):
        await site.deploy("first")
    await site.deploy("added")


async def test_a_new_version_is_rolled_out_in_two_releases(simulated_cluster, releases):
    site = await Site.start(simulated_cluster, releases)
    await site.deploy("downcasting")
    await site.run("state.names.append('Jr')")
    with pytest.raises(HandlerFailed, match="cannot be stored in version 1"):
        await site.run("state.names.append('van Dyke')")
    await site.deploy("first")
    assert await site.read("state.name") == "'Ann Lee Jr'"
    await site.deploy("second")
    await site.run("state.names.append('van Dyke')")
    assert await site.read("state.names") == "['Ann', 'Lee', 'Jr', 'van Dyke']"
    await site.deploy("first")
    with pytest.raises(RecoveryFailed, match="newer program"):
        await site.run("state.visits += 1")
    await site.deploy("second")


async def test_a_downcasting_release_keeps_the_field_of_a_later_one(simulated_cluster, releases):
    site = await Site.start(simulated_cluster, releases)
    await site.deploy("downcasting")
    await site.deploy("second_added")
    await site.run("state.mail = 'ann@example.org'")
    await site.deploy("downcasting")
    await site.run("state.visits += 1")
    await site.deploy("second_added")
    assert await site.read("state.visits, state.mail") == "(1, 'ann@example.org')"


def test_a_changed_upcaster_changes_the_view(releases):
    identities = []
    for name in ("second", "other_upcaster"):
        with releases[name].__program__.resumed():
            identities.append(releases[name].User.shown.identity)
    assert identities[0] != identities[1]
