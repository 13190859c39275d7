"""``actorkit journal token --rotate`` replaces the token of running nodes."""

import pytest

from actorkit import ActorSystem
from actorkit._node.admin.ports import ask_node, operations_session
from actorkit.errors import JournalUnavailable
from actorkit.operations import guard
from actorkit.operations.members import members_of
from tests.operations.notes import ask, node
from tests.replication.kit import cli
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(guard, "_TOKEN_POLL_S", 0.05)


@pytest.fixture(params=["sqlite", slow("postgresql")])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


async def token_of(url, *options):
    result = await cli("journal", "token", *options, url)
    assert result.exit_code == 0, result.output
    return result.stdout.strip()


async def test_a_running_node_takes_the_new_token_and_ends_old_sign_ins(url):
    async def status_with(token):
        return (await ask(address, "/cluster/members", {"Authorization": f"Bearer {token}"})).status

    async def sign_in(token):
        return await ask(address, "/console/sign-in", method="POST", data={"name": "ann", "token": token})

    async with ActorSystem(url, shards=1, operations="127.0.0.1:0") as system:
        (member,) = members_of([system.clustering.cluster.myself]).members
        address = member.operations
        old = await token_of(url)
        cookie = {"Cookie": (await sign_in(old)).headers["Set-Cookie"].partition(";")[0]}
        assert (await ask(address, "/console/entities", cookie)).status == 200

        new = await token_of(url, "--rotate")
        await until(lambda: system.store.last_salt)
        assert await token_of(url) == new
        assert await status_with(new) == 200
        assert await status_with(old) == 401
        assert (await sign_in(new)).status == 303
        assert (await sign_in(old)).status == 403
        assert (await ask(address, "/console/entities", cookie)).status == 303
        async with await operations_session(system.store, 60) as session:
            assert await ask_node(session, member, "GET", "/cluster/members")


@pytest.mark.thorough
async def test_the_token_stays_valid_while_the_journal_is_away(tmp_path, monkeypatch):
    attempts = []

    async def fail(prefix):
        attempts.append(1)
        raise JournalUnavailable("down")

    async with node(tmp_path) as started:
        monkeypatch.setattr(started.system.store, "read_meta", fail)
        await until(lambda: len(attempts) > 1)
        assert (await ask(started.address, "/cluster/members", started.bearer)).status == 200
