"""The published tables of the benchmarks show the stored results."""

import json

import pytest

from bench.compare.environments import ROOT
from bench.compare.page import PAGE, README, RESULTS, with_figures


@pytest.mark.parametrize("name", [README, PAGE])
def test_the_tables_are_what_the_stored_results_give(name, tmp_path):
    text = (ROOT / name).read_text(encoding="utf-8")
    results = json.loads(RESULTS.read_text())
    assert with_figures(text, results, tmp_path) == text, "run: make compare COMPARE_ARGS=--render"
