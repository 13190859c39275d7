"""Steps that use Django's ORM survive the loss of their connection, and leave none open."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


# Django's settings belong to a process.
PROGRAM = """
import asyncio, sys
import django, psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from actorkit import ActorSystem, Run, SystemSettings, step, workflow
from actorkit.workflow.settings import WorkflowSettings

host = sys.argv[1]
database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres", "HOST": host}
database["OPTIONS"] = {"application_name": "django-steps"}
attempts = []
one_thread = SystemSettings(workflows=WorkflowSettings(threads_max=1))

def query() -> int:
    attempts.append(1)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]

plain = step(query)

@step
def idle() -> int:
    return 0

@workflow
async def job(run: Run, how: str) -> int:
    return await (run.step("query", sync_to_async(query)) if how == "async" else idle() if how == "idle" else plain())

def kill_connections():
    with psycopg.connect(host=host, user="postgres") as admin:
        ours = "FROM pg_stat_activity WHERE application_name = 'django-steps'"
        admin.execute(f"SELECT pg_terminate_backend(pid, 60000) {ours}")

async def trial(name, how, **options):
    settings.DATABASES["default"].update(options)
    attempts.clear()
    async with ActorSystem(operations="", settings=one_thread) as system:
        first, second = await system.get(job, "1")(how), await system.get(job, "2")(how)
        kill_connections()
        await system.get(job, "3")(how)
    print(name, "reused" if first == second else "closed", len(attempts) - 3, "retries")

async def main():
    async with ActorSystem(operations="") as system:
        print("unconfigured", await system.get(job, "0")("idle"))
    settings.configure(DATABASES={"default": database})
    django.setup()
    await trial("default", "plain")
    await trial("checked", "plain", CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=True)
    await trial("persistent", "plain", CONN_HEALTH_CHECKS=False)
    await trial("async", "async", CONN_MAX_AGE=0)

asyncio.run(main())
"""


def test_connections_are_handled_as_around_a_request(postgres, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "program.py", str(postgres.directory)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.stdout.splitlines() == [
        "unconfigured 0",
        "default closed 0 retries",
        "checked reused 0 retries",
        "persistent reused 1 retries",
        "async reused 1 retries",
    ], done.stderr
    assert "django_not_closed" not in done.stderr
