"""What clients are told of the ways in which a call ends."""

import json

import pytest

from actorkit.errors import (
    HandlerFailed,
    IdempotencyKeyReused,
    JournalUnavailable,
    OutcomeUnknown,
    Overloaded,
    RecoveryFailed,
    Rejected,
    StepFailed,
    Unavailable,
)
from actorkit.problems import Problem


@pytest.mark.parametrize(
    ("error", "status", "name", "retryable"),
    [
        (Rejected("only 2 are left", left=2), 409, "rejected", False),
        (IdempotencyKeyReused("k"), 422, "idempotency-key-reused", False),
        (Overloaded("secret", limit=1), 429, "overloaded", True),
        (Unavailable("pool/p", "secret"), 503, "unavailable", True),
        (JournalUnavailable("secret"), 503, "unavailable", True),
        (OutcomeUnknown("pool/p", "late"), 504, "outcome-unknown", False),
        (StepFailed("ask has failed 3 times: ?key=secret"), 502, "actorkit.step-failed", False),
        (HandlerFailed("pool/p", "secret"), 500, "internal-error", False),
        (RecoveryFailed("pool/p", "secret"), 500, "internal-error", False),
        (ZeroDivisionError("secret"), 500, "internal-error", False),
    ],
)
def test_each_way_has_its_status(error: Exception, status: int, name: str, retryable: bool) -> None:
    problem = Problem.of(error)
    body = json.loads(problem.json())
    assert (problem.status, body["status"], body["type"], body["retryable"]) == (
        status,
        status,
        f"/problems/{name}",
        retryable,
    )
    assert body["title"]
    assert "secret" not in body["detail"]


def test_a_refusal_tells_its_facts_and_has_the_status_that_the_application_gives() -> None:
    class NoSuchConcert(Rejected, code="no-such-concert"): ...

    problem = Problem.of(NoSuchConcert("there is none", id="queen", status="odd"), statuses={"no-such-concert": 404})
    body = json.loads(problem.json())
    assert (body["id"], body["status"], body["title"]) == ("queen", 404, "No such concert")
    assert body["details"] == {"status": "odd"}


def test_only_the_program_sets_the_instance_of_a_problem() -> None:
    problem = Problem.of(Rejected("It is stopped.", instance="i-17", status="stopped"))
    assert "instance" not in json.loads(problem.json())
    problem.members["instance"] = "/requests/1"
    body = json.loads(problem.json())
    assert body["instance"] == "/requests/1"
    assert body["details"] == {"instance": "i-17", "status": "stopped"}


def test_an_unknown_outcome_may_be_repeated_where_the_request_has_a_key() -> None:
    assert Problem.of(OutcomeUnknown("pool/p", "late"), keyed=True).retryable
    assert Problem.of(Problem(400, "wrong", "so")).status == 400
