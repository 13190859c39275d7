"""The service's workflows, on virtual time."""

import asyncio

import pytest

from actorkit import Cron, Schedule
from actorkit.testing import killed_everywhere, to
from examples.agent_service.agent import Decision
from examples.agent_service.conversations import TurnOpen
from examples.agent_service.outside import outbox
from examples.agent_service.tenants import OverBudget, Tenant
from examples.agent_service.workflows import nightly_report, take_turn


@pytest.fixture(autouse=True)
def _no_real_models(monkeypatch):
    monkeypatch.setattr("pydantic_ai.models.ALLOW_MODEL_REQUESTS", False)
    monkeypatch.setenv("AGENT_WORD_DELAY_S", "1")


@pytest.fixture
def start(actor_system, tmp_path):
    async def start(budget=100_000):
        system = await actor_system(dependencies=[outbox.override(tmp_path)])
        for tenant in ("acme", "other"):
            await system.get(Tenant, tenant).set_budget(budget)
        return system

    return start


def ask(system, question, turn="1", conversation="c", tenant="acme"):
    return system.get(take_turn, f"{tenant}:{conversation}:{turn}")(tenant, conversation, turn, question)


async def test_a_conversation_remembers_and_takes_one_question_at_a_time(start):
    system = await start()
    first = asyncio.create_task(ask(system, "Where is order 17?"))
    await asyncio.sleep(1)
    with pytest.raises(TurnOpen):
        await ask(system, "Hello?", "2")
    assert "Order 17 was delivered" in await first
    assert "question 2" in await ask(system, "Thanks", "3")


async def test_an_empty_budget_stops_a_turn_before_its_next_request_and_frees_the_conversation(start):
    system = await start(budget=1)
    with pytest.raises(OverBudget):
        await ask(system, "Where is order 17?")
    tenant = system.get(Tenant, "acme")
    assert (await tenant.account()).used.requests == 1
    await tenant.set_budget(1_000)
    assert "question 1" in await ask(system, "Hello", "2")


async def test_a_tenant_has_five_requests_at_once_and_delays_no_other(start):
    system, loop = await start(), asyncio.get_running_loop()
    began = loop.time()

    async def seconds(tenant, conversation):
        words = (await ask(system, "Hello", conversation=str(conversation), tenant=tenant)).split()
        return round((loop.time() - began) / len(words))

    *rounds, other = await asyncio.gather(*(seconds("acme", n) for n in range(7)), seconds("other", 0))
    assert (sorted(rounds), other) == ([1] * 5 + [2] * 2, 1)


@pytest.mark.thorough
@pytest.mark.parametrize("decision", [Decision(approved=False), None])
async def test_a_refund_that_is_denied_or_ignored_is_not_paid(start, tmp_path, decision):
    system = await start()
    run = system.get(take_turn, "acme:c:1")
    await run.start("acme", "c", "1", "Refund order 17")
    request = (await anext(run.parts())).value
    if decision is not None:
        await run.signal(decision, about=request["approval"])
    await asyncio.sleep(86_400)
    assert "not approved" in await run.result()
    assert list(tmp_path.iterdir()) == []


async def test_each_night_reports_the_usage_of_that_day(start, tmp_path):
    system = await start()
    await system.get(Schedule, "report:acme").set(Cron("30 2 * * *", "UTC").runs(nightly_report, "acme"))
    await ask(system, "Hello")
    await asyncio.sleep(2 * 86_400)
    tokens = (await system.get(Tenant, "acme").account()).used.tokens
    reports = [text.partition(": ")[2] for text in sorted(file.read_text() for file in tmp_path.iterdir())]
    assert reports == [f"{tokens} tokens in 1 model requests\n", "0 tokens in 0 model requests\n"]


@pytest.mark.long
def test_the_budget_is_exact_wherever_the_process_dies(tmp_path):
    accounts = []

    async def before(system):
        await system.get(Tenant, "acme").set_budget(1_000)

    async def check(system):
        assert "Order 17 was delivered" in await system.get(take_turn, "t").result()
        accounts.append(await system.get(Tenant, "acme").account())

    killed_everywhere(to(take_turn, "t").start("acme", "c", "1", "Where is order 17?"), before=before, check=check)
    assert accounts[0].used.requests == 2
    assert accounts == [accounts[0]] * len(accounts)
