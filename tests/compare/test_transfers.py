"""The comparison of transfers checks the money."""

import sys

import pytest

from bench.compare.processes import RunningProgram
from bench.compare.programs.bank import ALL, FEES, OPENING_CENTS
from bench.compare.transfers import WAYS

pytestmark = pytest.mark.heavy


@pytest.mark.slow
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
