"""A node's link signs in, and signing out ends a session everywhere."""

import os
import re
from contextlib import AsyncExitStack

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit.errors import JournalUnavailable
from actorkit.operations import guard
from actorkit.operations.access import rotate_token
from tests.operations.notes import PRIVATE, Note, ask, node
from tests.support.tiers import slow
from tests.support.waiting import until

PAGE = "/console/entity?id=port-note/a"


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(guard, "_TOKEN_POLL_S", 0.05)


@pytest.fixture(params=["sqlite", slow("postgresql")])
def journal(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


async def start_on_a_terminal(stack, journal):
    """Returns a started system, and the address and the path of the link that it has printed."""
    screen, terminal = os.openpty()
    output = os.dup(1)
    for descriptor in (screen, terminal, output):
        stack.callback(os.close, descriptor)
    os.dup2(terminal, 1)
    try:
        system = await stack.enter_async_context(ActorSystem(journal, shards=1, operations="127.0.0.1:0"))
    finally:
        os.dup2(output, 1)
    os.write(terminal, b"end\n")
    printed = b""
    while not printed.endswith(b"end\r\n"):
        printed += os.read(screen, 4096)
    address, link = re.search(r"http://([\d.:]+)(\S+)", printed.decode()).groups()
    return system, address, link


def cookie_of(answer):
    return {"Cookie": answer.headers["Set-Cookie"].partition(";")[0]}


async def is_refused(address, cookie):
    return (await ask(address, "/console/entities", cookie)).status == 303


@pytest.mark.verifies("P13")
async def test_the_link_signs_in_and_is_in_no_log():
    async with AsyncExitStack() as stack:
        with capture_logs() as lines:
            system, address, link = await start_on_a_terminal(stack, "memory://")
            await system.get(Note, "a").write(PRIVATE)
            assert (await ask(address, PAGE)).status == 303
            assert (await ask(address, "/entities/port-note/a")).status == 401
            assert (await ask(address, f"{link}0")).status == 403
            answer = await ask(address, link)
        assert answer.headers["Location"] == "/console"
        assert PRIVATE in (await ask(address, PAGE, cookie_of(answer))).text
        assert link.partition("=")[2] not in f"{lines} {system.console_url} {system.members}"


async def test_no_link_is_printed_without_a_terminal(tmp_path, capfd):
    async with node(tmp_path):
        assert "sign-in" not in "".join(capfd.readouterr())


@pytest.mark.thorough
async def test_a_link_ends_with_its_node_or_with_the_token(tmp_path):
    journal = f"sqlite:///{tmp_path}/journal.db"
    async with AsyncExitStack() as stack:
        _, _, old_link = await start_on_a_terminal(stack, journal)
    async with AsyncExitStack() as stack:
        system, address, link = await start_on_a_terminal(stack, journal)
        assert (await ask(address, old_link)).status == 403
        cookie = cookie_of(await ask(address, link))
        await rotate_token(system.store)
        await until(lambda: is_refused(address, cookie))
        assert (await ask(address, link)).status == 403


@pytest.mark.thorough
async def test_signing_out_ends_one_session_on_every_node(journal):
    async with AsyncExitStack() as stack:
        _, first, link = await start_on_a_terminal(stack, journal)
        _, second, _ = await start_on_a_terminal(stack, journal)
        cookie = cookie_of(await ask(first, link))
        colleague = cookie_of(await ask(first, link))
        assert not await is_refused(second, cookie)

        assert (await ask(first, "/console/sign-out", cookie, "POST")).status == 303
        assert await is_refused(first, cookie)
        await until(lambda: is_refused(second, cookie))
    async with AsyncExitStack() as stack:
        _, later, _ = await start_on_a_terminal(stack, journal)
        assert await is_refused(later, cookie)
        assert not await is_refused(later, colleague)


@pytest.mark.thorough
async def test_a_sign_out_is_stored_once_the_journal_is_back_and_expired_ones_go(tmp_path, monkeypatch):
    async def fail(prefix):
        raise JournalUnavailable("down")

    async def has_only_the_new_one():
        stored = await system.store.read_meta("signed-out:")
        return len(stored) == 1 and "expired" not in stored

    async with AsyncExitStack() as stack:
        system, address, link = await start_on_a_terminal(stack, f"sqlite:///{tmp_path}/journal.db")
        cookie = cookie_of(await ask(address, link))
        await system.store.write_meta("signed-out:", {"expired": 100})
        with monkeypatch.context() as outage:
            outage.setattr(system.store, "read_meta", fail)
            assert (await ask(address, "/console/sign-out", cookie, "POST")).status == 503
            assert await is_refused(address, cookie)
        await until(has_only_the_new_one)
