"""Drives the ``Slots`` interface without a pool."""

import asyncio
import os
from contextlib import asynccontextmanager

import msgspec

from actorkit.persistence.call_context import ambient
from actorkit.workers.process_slots import ProcessSlots
from actorkit.workers.slot_settings import SlotSettings
from actorkit.workflow.attempt.pools import StepCall
from actorkit.workflow.output import decode_part
from actorkit.workflow.settings import WorkflowSettings
from tests.support.waiting import until

STEPS = "tests.workers.slot_steps"


class Watched:
    """Starts an attempt, and is its listener."""

    def __init__(self, slots, function, *args, **fields):
        self._signature = signature = function.signature
        bound, trace = signature.bind(args, {}), msgspec.msgpack.encode(ambient.get())
        call = StepCall(
            "job/1",
            function.name,
            signature.encode(bound),
            signature.digest(bound),
            "key-1",
            1,
            trace,
            b"",
            None,
            False,
        )
        self.parts, self.progress = [], []
        self.end = asyncio.get_running_loop().create_future()
        self.control = slots.start(msgspec.structs.replace(call, **fields), self)

    def published(self, channel, part):
        self.parts.append((channel, decode_part(part)))

    def progressed(self, value):
        self.progress.append(decode_part(value))

    def ended(self, end):
        self.end.set_result(end)

    async def pids(self):
        return (await until(lambda: self.progress))[0]

    async def stopped(self):
        self.control.stop()
        return (await self.end).kind == "stopped"

    async def result(self):
        end = await self.end
        assert end.kind == "returned", end
        return self._signature.reply.decode(end.value)


@asynccontextmanager
async def processes(count=1, *, pool="slot-tests", modules=(STEPS,), open_timeout_s=300, **settings):
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    slots = ProcessSlots(
        pool, count, SlotSettings(modules=modules, **settings), WorkflowSettings(open_timeout_s=open_timeout_s)
    )
    await slots.open()
    try:
        yield slots
    finally:
        await slots.close()
    assert not errors


def exists(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def are_dead(pids):
    """Zombies are dead too: process 1 of a container may not reap them."""
    for pid in filter(exists, pids):
        try:
            with open(f"/proc/{pid}/stat") as stat:
                if stat.read().rpartition(") ")[2][0] not in "ZX":
                    return False
        except OSError:
            if exists(pid):
                return False
    return True
