"""The service as a real process, started with the README's command and killed in mid-turn."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest

from tests.processes.ports import free_port
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

PROJECT = Path(__file__).parents[2]
TURN = "/conversations/c/turns/1"


def environment(directory, **variables):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("AGENT_", "ACTORKIT_"))}
    return {**inherited, "PYTHONPATH": str(PROJECT), "AGENT_OUTBOX": str(directory / "outbox"), **variables}


@contextmanager
def service(directory, word_delay_s):
    """Yields a client. Leaving the block kills the process with SIGKILL."""
    port = free_port()
    env = environment(directory, PORT=str(port), AGENT_WORD_DELAY_S=str(word_delay_s))
    with (directory / "log").open("a") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "examples.agent_service"], cwd=directory, env=env, stdout=log, stderr=log
        )
    try:
        with httpx.Client(base_url=f"http://127.0.0.1:{port}/tenants/", timeout=60, trust_env=False) as client:
            block_until(lambda: process.poll() is not None or is_up(client))
            assert process.poll() is None, (directory / "log").read_text()
            yield client
    finally:
        process.kill()
        process.wait()


def is_up(client):
    try:
        return client.get("nobody").is_success
    except httpx.TransportError:
        return False


def events(client, path, *, after=None, stop_at=None):
    """Reads server-sent events as (id, name, data), to the end or to the first of one name."""
    found, fields = [], {}
    with client.stream("GET", path, headers={} if after is None else {"Last-Event-ID": str(after)}) as response:
        for line in response.raise_for_status().iter_lines():
            if line:
                fields.update([line.split(": ", 1)])
                continue
            found.append((int(fields.pop("id", -1)), fields["event"], json.loads(fields["data"])))
            if fields["event"] == stop_at:
                break
    return found


def zone_where_it_is_noon():
    """A tenant's report is due at 02:30 in its zone, which must not be during the test."""
    return f"Etc/GMT{datetime.now(UTC).hour - 12:+d}"


def ask_for_refund(client, tenant):
    client.put(tenant, json={"budget": 10_000, "time_zone": zone_where_it_is_noon()}).raise_for_status()
    client.put(tenant + TURN, json={"text": "Please refund order 17."}).raise_for_status()
    [(offset, _, request)] = events(client, tenant + TURN, stop_at="approval")
    return offset, f"{tenant}{TURN}/approvals/{request['approval']}"


@pytest.mark.heavy
def test_a_turn_survives_two_kills_with_no_finished_request_repeated_and_an_exact_budget(tmp_path):
    with service(tmp_path, word_delay_s=0) as client:
        offset, approval = ask_for_refund(client, "acme")

    # The model stalls after its first word, so this kill comes in the middle of the third request.
    with service(tmp_path, word_delay_s=3600) as client:
        client.post(approval, json={"approved": True}).raise_for_status()
        before = events(client, "acme" + TURN, after=offset, stop_at="text")
        assert client.get("acme").json()["used"]["requests"] == 2

    with service(tmp_path, word_delay_s=0) as client:
        *after, done = events(client, "acme" + TURN, after=before[-1][0])
        words = {id: word for id, _, word in before + after}
        assert "".join(words.values()) == done[2] == "Order 17 is refunded. That was question 1 of this conversation. "
        log = (tmp_path / "log").read_text().splitlines()
        requests = [line.rpartition("after ")[2] for line in log if line.startswith("scripted model")]
        assert requests == ["the question", "look_up_order", "refund", "refund"]
        assert [file.read_text() for file in (tmp_path / "outbox").iterdir()] == ["acme refunds order 17\n"]

        # The same turn without a kill costs exactly as much.
        client.post(ask_for_refund(client, "calm")[1], json={"approved": True}).raise_for_status()
        assert events(client, "calm" + TURN)[-1] == done
        used = client.get("calm").json()["used"]
        assert client.get("acme").json()["used"] == used
        assert used["requests"] == 3 < used["tokens"]

        assert [name for _, name, _ in events(client, "acme/conversations/c", stop_at="answer")] == [
            "question",
            "answer",
        ]
        client.post("acme/reports").raise_for_status()
        expected = f"{used['tokens']} tokens in 3 model requests"
        block_until(lambda: any(expected in file.read_text() for file in (tmp_path / "outbox").glob("report-*")))

        # An offset may come from the attempt that was killed, so the words of the second attempt come again.
        assert events(client, "acme" + TURN, after=1_000) == [*after, done]
        assert events(client, "acme/conversations/c", after=1_000)[0][1] == "failed"
        client.put("broke" + TURN, json={"text": "Hello"}).raise_for_status()
        [(_, name, problem)] = events(client, "broke" + TURN)
        assert (name, problem["status"]) == ("failed", 402)
        assert client.put("acme" + TURN, json={"text": "Please refund order 17."}).status_code == 202
        assert client.put("acme" + TURN, json={"text": "Another question"}).status_code == 409
        assert client.get("acme/conversations/c/turns/9").status_code == 404
        assert client.put("acme", json={"budget": 1, "time_zone": "Mars/Olympus"}).status_code == 422
        assert client.get("acme").json() == {"budget": 10_000, "used": used}


@pytest.mark.heavy
def test_an_unknown_model_stops_the_start(tmp_path):
    command, env = (
        [sys.executable, "-m", "examples.agent_service"],
        environment(tmp_path, AGENT_MODEL="nonsense", PORT="0"),
    )
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, "AGENT_MODEL" in done.stderr, "Traceback" in done.stderr) == (1, True, False)
