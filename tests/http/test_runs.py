"""Workflows, through both adapters."""

import asyncio

import pytest

from actorkit import Run, RunReference, Unavailable, workflow
from actorkit.http import ApiSettings
from tests.http.servers import on_both, problem
from tests.http.shop import SECRET, Approval, checkout
from tests.support.tuning import tuned
from tests.support.waiting import until

pytestmark = pytest.mark.slow

BOB = {"X-User": "bob"}
BOSS = {"X-User": "boss"}


async def waits(http, id):
    return (await http.get(f"/checkout/{id}/status")).json()["waits"]


@on_both
async def test_a_run_is_started_signalled_and_awaited(http, system):
    started = await http.post("/checkout/o-1/start", json={"cents": 100})
    assert started.json()["phase"] in ("running", "waiting")
    assert started.headers["X-Consistency-Token"]
    assert await until(lambda: waits(http, "o-1")) == {"approval": ""}
    for wait_s in (0, 0.01):
        pending = await http.get(f"/checkout/o-1/result?wait_s={wait_s}")
        assert pending.status_code == 202
        assert pending.json()["waits"] == {"approval": ""}
    result = asyncio.create_task(http.get("/checkout/o-1/result"))
    for _ in range(2):
        signalled = await http.post("/checkout/o-1/approval", json={"by": "ann"}, headers={"Idempotency-Key": "k"})
        assert signalled.status_code == 200
    assert (await result).json() == "100 approved by ann"
    late = await http.post("/checkout/o-1/approval", json={"by": "ann"}, headers={"Idempotency-Key": "k"})
    assert late.status_code == 200
    assert (await http.get("/checkout/o-1/result?wait_s=0")).json() == "100 approved by ann"
    assert (await http.post("/checkout/o-1/start", json={"cents": 100})).json()["phase"] == "done"
    assert problem(await http.post("/checkout/o-1/start", json={"cents": 1})) == (409, "rejected")
    assert (await system.get(checkout, "o-1").status()).attributes == {"actorkit.owner": "ann"}


async def test_a_signal_names_its_subject_by_the_hash_in_the_status(http):
    await http.post("/checkout/o-1/start", json={"cents": 7, "note": "exact"})
    about = (await until(lambda: waits(http, "o-1")))["approval"]
    assert problem(await http.post(f"/checkout/o-1/approval?about={'0' * 32}", json={"by": "ann"}))[0] == 409
    assert problem(await http.post("/checkout/o-1/approval?about=7", json={"by": "ann"}))[0] == 400
    await http.post(f"/checkout/o-1/approval?about={about}", json={"by": "ann"})
    assert (await http.get("/checkout/o-1/result")).json() == "7 approved by ann"


async def test_a_request_is_answered_once_for_its_key(http):
    await http.post("/checkout/o-1/start", json={"cents": 100, "note": "haggle"})
    for _ in range(2):
        response = await http.post("/checkout/o-1/discount", json={"percent": 10}, headers={"Idempotency-Key": "k"})
        assert response.json() == 90
    assert problem(await http.post("/checkout/o-1/discount", json={"percent": 10, "off": 1}))[0] == 400
    assert problem(await http.post("/checkout/o-1/override", json={})) == (404, "not-found")


async def test_waits_are_bounded(serve):
    http = await serve(settings=tuned(ApiSettings, wait_max_s=0.02))
    await http.post("/checkout/o-1/start", json={"cents": 100})
    assert (await http.get("/checkout/o-1/result")).status_code == 202
    for wait_s in ("1", "-1", "nan"):
        assert problem(await http.get(f"/checkout/o-1/result?wait_s={wait_s}"))[0] == 400
    response = await http.post("/checkout/o-1/discount", json={"percent": 10})
    assert problem(response) == (504, "outcome-unknown")
    assert response.json()["retryable"] is False


async def test_a_run_belongs_to_the_user_who_started_it(http, system):
    await http.post("/checkout/o-1/start", json={"cents": 100})
    await system.get(checkout, "by-code").start(100)
    for id, cents in [("o-1", 100), ("o-1", 99), ("by-code", 100)]:
        taken = await http.post(f"/checkout/{id}/start", json={"cents": cents}, headers=BOB)
        assert problem(taken) == (409, "run-id-taken")
    for id in ("o-1", "by-code", "missing"):
        responses = [
            await http.get(f"/checkout/{id}/status", headers=BOB),
            await http.get(f"/checkout/{id}/result", headers=BOB),
            await http.post(f"/checkout/{id}/approval", json={"by": "bob"}, headers=BOB),
            await http.post(f"/checkout/{id}/discount", json={"percent": 1}, headers=BOB),
        ]
        assert set(map(problem, responses)) == {(404, "no-such-run")}
    await http.post("/checkout/o-1/approval", json={"by": "boss"}, headers=BOSS)
    assert (await http.get("/checkout/o-1/result")).json() == "100 approved by boss"
    assert problem(await http.get("/checkout/missing/status", headers=BOSS)) == (404, "no-such-run")


async def test_code_can_start_a_run_for_a_user_who_keeps_it_when_it_is_replaced(http, system):
    await system.get(checkout, "o-1").with_attributes(**{"actorkit.owner": "ann"}).start(1)
    await system.get(checkout, "o-1").replace(2)
    await system.get(checkout, "o-1").signal(Approval("code"))
    assert (await http.get("/checkout/o-1/result")).json() == "2 approved by code"


@workflow
async def restless(run: Run, plan: str) -> str:
    run.set_attributes(started_by="bob", actorkit_owner="bob")  # Any identifier belongs to the program.
    if plan == "again":
        run.again(restless, "stay")
    if plan == "defect":
        run.set_attributes(**{"actorkit.owner": "bob"})
    return plan


async def test_a_run_and_its_fork_keep_their_owner(serve, system):
    http = await serve(workflows=[restless])
    await http.post("/restless/r-1/start", json={"plan": "again"})
    assert (await http.get("/restless/r-1/result")).json() == "stay"
    await system.get(restless, "r-1").fork("r-2")
    assert (await http.get("/restless/r-2/result")).json() == "stay"
    await http.post("/restless/r-3/start", json={"plan": "defect"})

    async def is_held():
        return (await http.get("/restless/r-3/status")).json()["phase"] == "held"

    await until(is_held)
    for id in ("r-1", "r-2", "r-3"):
        assert (await http.get(f"/restless/{id}/status", headers=BOB)).status_code == 404


async def test_another_timeout_is_not_taken_for_the_end_of_a_wait(http, monkeypatch):
    async def time_out(self):
        raise TimeoutError

    monkeypatch.setattr(RunReference, "result", time_out)
    await http.post("/checkout/o-1/start", json={"cents": 1})
    assert problem(await http.get("/checkout/o-1/result")) == (500, "internal-error")


async def test_no_answer_shows_the_error_of_a_step_or_the_words_of_an_operator(http, system):
    await http.post("/failing/f-1/start", json={})
    result = await http.get("/failing/f-1/result")
    assert problem(result) == (502, "actorkit.step-failed")
    assert SECRET not in result.text
    assert (await http.get("/failing/f-1/status")).json() == {"phase": "refused", "waits": {}}
    await http.post("/checkout/o-1/start", json={"cents": 1})
    await system.get(checkout, "o-1").terminate(SECRET)
    result = await http.get("/checkout/o-1/result")
    assert problem(result) == (409, "actorkit.run-terminated")
    assert SECRET not in result.text


async def test_a_stored_start_is_never_reported_as_not_executed(http, monkeypatch):
    def fail(self):
        raise Unavailable("checkout/o-1", "its node is gone")

    monkeypatch.setattr(RunReference, "status", fail)
    response = await http.post("/checkout/o-1/start", json={"cents": 1})
    assert problem(response) == (504, "outcome-unknown")
    assert response.json()["retryable"] is True
