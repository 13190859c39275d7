"""Steps in a transaction of Django, in a process that is killed before and after the commit."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, os, sys
import django
from django.conf import settings
from django.db import connection, models, transaction
from actorkit import ActorSystem, Rejected, inject, step
from actorkit.sql import DjangoTransaction

settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
db, dies = DjangoTransaction(), sys.argv[2]

class Payment(models.Model):
    how = models.TextField()
    class Meta:
        app_label = "shop"

@step(attempts=1_000)
def pay(how: str, connection=inject(db)) -> str:
    with transaction.atomic():
        Payment.objects.create(how=how)
    if dies == "before":
        os._exit(9)
    if dies == "after":
        transaction.on_commit(lambda: os._exit(9))
    if how == "rejects":
        raise Rejected("no")
    if how == "commits":
        transaction.commit()
    if how == "rolls-back":
        transaction.set_rollback(True)
    if how == "durable":
        with transaction.atomic(durable=True):
            pass
    return dies

async def main():
    async with ActorSystem(operations="") as system:
        for how in ("returns", "rejects", "commits", "rolls-back", "durable"):
            try:
                print(await system.get(pay, how)(how))
            except Rejected as rejection:
                print("refused" if "ordinary step" in str(rejection) else type(rejection).__name__)
        for now_s in (2**33, 2**34):
            await db.sweep(system.store, now_s)

if dies == "before":
    with connection.schema_editor() as editor:
        editor.create_model(Payment)
asyncio.run(main())
with connection.cursor() as cursor:
    cursor.execute("SELECT count(*) FROM actorkit_step_outcomes")
    print(*Payment.objects.values_list("how", flat=True), *cursor.fetchone())
assert "sqlalchemy" not in sys.modules
"""


@pytest.mark.heavy_cases("postgresql")
@pytest.mark.verifies("P26")
@pytest.mark.parametrize("backend", ["sqlite3", "postgresql"])
def test_a_step_takes_effect_once(backend, postgres, role, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    database = {"ENGINE": f"django.db.backends.{backend}", "NAME": "postgres"}
    database |= {"USER": role, "HOST": str(postgres.directory)}
    for dies, status in (("before", 9), ("after", 9), ("never", 0)):
        command = [sys.executable, "program.py", json.dumps(database), dies]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
        assert done.returncode == status, done.stderr
    assert done.stdout.splitlines() == ["after", "Rejected", "refused", "refused", "refused", "returns 0"], done.stderr
