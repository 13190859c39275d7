"""Release 0.10.0 has stored a ``frozendict`` without its types in schemas, and in its own order in digests."""

import json
import os
import subprocess
import sys

import pytest

from tests.catalogue.listing import PROGRAMS
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release, with_previous
from tests.compatibility.old_programs import old, stop_old
from tests.docs.pages import PROJECT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = """
import asyncio, msgspec, sys
from collections import deque
from datetime import date
from decimal import Decimal
from actorkit import *
from dataclasses import dataclass, field

@dataclass(frozen=True)
class Line:
    price: Decimal
    note: str = ""

@dataclass(frozen=True)
class Terms:
    day: date = field(default_factory=date.today)

LINES = frozendict(tea=Line(Decimal("1.50")), fig=Line(Decimal(2)))
SUBJECT = frozendict(z=1, a=2)

class Put(Event):
    lines: frozendict[str, Line]

class Count(State):
    count: int = 0

    @applies(Put)
    def put(self, event: Put) -> None:
        self.count += len(event.lines)

class Cart(PersistentActor[Count, Put]):
    @command
    def put(self, lines: frozendict[str, Line], terms: Terms, tags: frozendict[str, int] = frozendict(b=1, a=2)) -> int:
        self.emit(Put(lines))
        return self.state.count

@dataclass(frozen=True)
class Visit:
    minutes: int = 0

class Visits(State):
    last: deque[Visit] = msgspec.field(default_factory=deque)

class Door(StateActor[Visits]):
    @command
    def visit(self) -> int:
        self.state.last.append(Visit(5))
        return len(self.state.last)

TERMS = Terms(date(2027, 1, 1))

@step
async def size(numbers: frozendict[str, int]) -> int:
    return len(numbers)

@workflow
async def child(run: Run, lines: frozendict[str, Line]) -> int:
    return len(lines)

@workflow
async def listener(run: Run) -> None:
    await run.wait(bool)

@workflow
async def fill(run: Run, lines: frozendict[str, Line]) -> list[int]:
    async def closure() -> int:
        return len(lines)

    other = run.get(listener, "l")
    await other.signal(1, about=SUBJECT, start=other.start())
    await other.signal(2, about=SUBJECT)
    nested = (1, frozendict(lines))

    async def with_nested() -> int:
        return len(nested)

    await run.step("nested", with_nested, returns=int)
    counts = [await size(SUBJECT), await run.get(Cart, "run").put(lines, TERMS), await run.get(child, "c")(lines)]
    counts += [await run.step("about", closure, about=SUBJECT, returns=int)]
    counts += [await run.step("inputs", closure, returns=int)]
    return [*counts, await run.wait(int, about=SUBJECT), len(await run.wait(str, about=SUBJECT))]

async def main():
    async with ActorSystem(sys.argv[1], shards=2) as system:
        await system.served()
        cart, run = system.get(Cart, "a"), system.get(fill, "r")
        seen = [await cart.put.options(idempotency_key="k")(LINES, TERMS)]
        both = cart.put(LINES, TERMS), system.get(Cart, "b").put(LINES, TERMS)
        seen += await system.atomically(*both, idempotency_key="both")
        await run.start(LINES)
        print("visits", await system.get(Door, "d").visit(), flush=True)
        if sys.argv[2] == "begin":
            await run.signal("early", about=SUBJECT)
            while not (await run.status()).waiting_for:
                await asyncio.sleep(0.01)
        elif sys.argv[2] == "end":
            await system.get(Cart, "c").put(LINES, TERMS)  # This event stores the full schema.
            await run.signal(7, about=SUBJECT)
            seen += await asyncio.wait_for(run.result(), 30)
        print("seen", seen, flush=True)
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""

IDENTITIES = """
import importlib, json, pathlib, sys
from actorkit import PersistentActor
from actorkit.persistence.user_code.identity import identity_of_handler, identity_of_state

sys.path.insert(0, sys.argv[1])
found = {}
for file in sorted(pathlib.Path(sys.argv[1], "programs").glob("[!_]*")):
    cls = getattr(importlib.import_module(f"programs.{file.stem}"), file.stem.title().replace("_", ""))
    declared = cls.entity_type
    found[file.stem] = [
        declared.encoded_schemas,
        declared.command_schemas,
        declared.handlers["record"].signature.digest(("tea", 3)).hex(),
        identity_of_state(declared.state).digest.hex(),
        cls.summary.code.digest.hex(),
        # A table's version depends on the same hash of its handlers.
        [
            identity_of_handler(declared.state, event, event, [apply]).digest.hex()
            for event, apply in declared.state.appliers.items()
        ],
    ]
print(json.dumps(found))
"""


@pytest.mark.parametrize("release", with_previous("0.10.0"))
async def test_keys_schemas_and_open_runs_continue(release, tmp_path):
    released = unpack_release(release, tmp_path / "released")
    url = f"sqlite:///{tmp_path}/journal.db"
    async with old(released, PROGRAM, url, "begin") as before:
        assert b"seen [2, 4, 2]" in before.said, before.said.decode()
        await stop_old(before)
    async with old(PROJECT, PROGRAM, url, "end") as after:
        assert b"seen [2, 4, 2, 2, 2, 2, 2, 2, 7, 5]" in after.said, after.said.decode()
        await stop_old(after)
    async with old(unpack_release(PREVIOUS_RELEASE, tmp_path / "previous"), PROGRAM, url, "repeat") as rolled_back:
        assert b"seen [2, 4, 2]" in rolled_back.said, rolled_back.said.decode()
        assert b"visits 3" in rolled_back.said, rolled_back.said.decode()
        await stop_old(rolled_back)
    for field in ("note", "minutes"):
        async with old(PROJECT, PROGRAM.replace(f"{field}: ", "renamed: "), url, "repeat") as renamed:
            assert b"EventMismatch" in renamed.said, renamed.said.decode()


@pytest.mark.parametrize("release", with_previous("0.10.0"))
def test_the_older_spelling_keeps_its_schemas_digests_and_identities(release, tmp_path):
    def identities(tree):
        environment = os.environ | {"PYTHONPATH": str(tree), "SHOP_PORT": "1", "SHOP_HOST": "shop"}
        command = [sys.executable, "-B", "-c", IDENTITIES, PROGRAMS.parent]
        return json.loads(subprocess.check_output(command, cwd=tree, env=environment))

    assert identities(PROJECT) == identities(unpack_release(release, tmp_path))
