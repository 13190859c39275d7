"""The comparison of transfers checks the money, and the page shows its results."""

import json
import sys

import pytest

from bench.compare.__main__ import RESULTS
from bench.compare.processes import RunningProgram
from bench.compare.programs.bank import ALL, FEES, OPENING_CENTS
from bench.compare.transfers import FEE_BY_LOAD, PROCESSES, WAYS
from tests.compare.pages import rendered

pytestmark = pytest.mark.thorough


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("module", [way.module for way in WAYS])
def test_each_program_moves_exactly_the_acknowledged_money(module, postgres, tmp_path):
    postgres.make_database(name := postgres.new_schema())
    command = [sys.executable, "-m", f"bench.compare.programs.{module}"]
    with RunningProgram(command, postgres.url.replace("/postgres?", f"/{name}?"), tmp_path) as program:
        program.ask("open_accounts")
        assert program.ask("misbehave") is True
        transfers = program.ask("peak", 1, 4, 100)["transfers"]
        moved, balances = program.ask("moved"), program.ask("balances")
    assert balances == {name: OPENING_CENTS + moved.get(name, 0) for name in ALL}
    assert balances[FEES] == OPENING_CENTS + transfers + 1


def test_the_page_divides_the_rate_of_transactions_by_that_of_each_other_way(tmp_path):
    def way(*rates):
        rounds = [{"per_second": rate, "mean_ms": 5, "program_cpu_us": 200, "server_cpu_us": 100} for rate in rates]
        return {"callers": 128, "rounds": rounds}

    ours = {"uniform": way(900, 1200), "fee": way(300, 300)}
    cases = [
        {
            "processes": n,
            "load": load,
            "ways": {"transactions": ours[load], "sagas": way(300, 300), "row-locks": way(600, 600)},
        }
        for n in PROCESSES
        for load in FEE_BY_LOAD
    ]
    plan = {"accounts": 4000, "warm_up_s": 3, "rounds": 2, "round_s": 2}
    stored = json.loads(RESULTS.read_text())["actorkit"]
    machine = stored["machine"] | {"busy_percent": 90}

    first, details = rendered({"transfers": stored | {"machine": machine, "plan": plan, "cases": cases}}, tmp_path)

    assert "| actorkit sagas | 3.00 | 1.00 |" in first
    assert "| Row locks in one SQL function | 1.50 | **0.50** |" in first
    assert "under some load:** Row locks in one SQL function." in first
    assert "| 1 | 600 (600 to 600) | 1.50 to 2.00 | 128 | 5.00 | 200 + 100 |" in details
    assert "| 2 | 600 (600 to 600) | 1.50 (1.50 to 2.00) | 128 | 5.00 | 200 + 100 |" in details
    assert "measurement of transfers began." in first
    assert "**transfers** has not been measured." in rendered({}, tmp_path)[0]
