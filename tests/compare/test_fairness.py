"""The peers run under the same conditions as actorkit."""

import subprocess
import sys

import pytest

from bench.compare.programs.harness import GC_THRESHOLDS

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


def test_the_peers_get_the_garbage_collector_thresholds_of_actorkit():
    program = "import gc, actorkit; actorkit.tune_gc(); print(*gc.get_threshold())"
    young, middle, old = map(int, subprocess.check_output([sys.executable, "-c", program]).split())
    assert young == GC_THRESHOLDS[0]
    assert (middle, old) == GC_THRESHOLDS[1:]
