"""Pydantic AI's own conformance suite for durable engines, imported from the installed package."""

import asyncio
import itertools

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from actorkit import ActorSystem, Run, workflow
from actorkit.pydantic_ai import Durable
from actorkit.workflow.events import Progressed, Rewound
from actorkit.workflow.model.outcomes import decode_outcomes
from actorkit.workflow.storage.entity import RUN_CODEC

pytestmark = pytest.mark.slow

agents = {}
outputs = {}


@workflow(name="agents-conformance")
async def conformance(run: Run, prompt: str) -> None:
    """Runs the agent and then holds the run, so that it can be replayed or rewound as an operator would."""
    try:
        outputs[run.id] = (await agents[run.id].run(prompt)).output
    except Exception as error:  # noqa: BLE001 - the suite judges it
        outputs[run.id] = error
    raise RuntimeError("held for the suite")


class Engine:
    """Each recovery is a new system on the same SQLite file."""

    name = "actorkit"
    numbers = itertools.count()

    def __init__(self, journal):
        self.journal = journal

    def durability(self):
        return Durable(attempts=2)

    async def run(self, agent, prompt):
        id = str(next(self.numbers))
        agents[id] = agent
        async with ActorSystem(self.journal, shards=1) as system:
            await system.get(conformance, id).start(prompt)
            return await self.ended(system, id)

    async def recover(self, run, *, after=None):
        # A new system replays the held run by itself.
        async with ActorSystem(self.journal, shards=1) as system:
            recovered = await self.ended(system, run.id)
            if after is None:
                return recovered
            units = [each for each in await self.outcomes(system, run.id) if not each.rejection]
            await system.get(conformance, run.id).rewind(units[after].key)
            return await self.ended(system, run.id)

    async def ended(self, system, id):
        async with asyncio.timeout(60):
            while id not in outputs or system.runner.under_way:
                await asyncio.sleep(0.005)
        status = await system.get(conformance, id).status()
        assert "held for the suite" in status.why
        steps = [(each.name.removeprefix(f"{agents[id].name}__"), each) for each in await self.outcomes(system, id)]
        units = [name for name, each in steps if not each.rejection]
        return EngineRun(id, outputs.pop(id), units, failed=[name for name, each in steps if each.rejection])

    async def outcomes(self, system, id):
        outcomes = []
        page = await system.store.read_events(f"{conformance.name}/{id}", after=0, limit=1000)
        for kind, payload in zip(page.kinds, page.payloads, strict=True):
            event = RUN_CODEC.decode(*kind, payload)
            if isinstance(event, Progressed) and event.count:
                outcomes += decode_outcomes(event.outcomes)
            elif isinstance(event, Rewound):
                del outcomes[event.keep :]
        return [each for each in outcomes if not each.is_time and not each.name.startswith("signal ")]


class TestActorkit(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    def engine(self, tmp_path, monkeypatch):
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")
        return Engine(f"sqlite:///{tmp_path}/journal.db")
