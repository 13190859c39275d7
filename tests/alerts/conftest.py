import pytest

from tests.alerts.app import DEFECTS
from tests.alerts.prometheus import Prometheus, program


@pytest.fixture
def prometheus(request, tmp_path):
    """Evaluates the rules when the test has ended, because virtual time allows no subprocess."""
    program("promtool")
    prometheus = Prometheus()
    yield prometheus
    prometheus.evaluate(tmp_path)
    assert prometheus.fired >= set(getattr(request.function, "alerts", ())), "The scenario does not expect its alerts."


@pytest.fixture(autouse=True)
def defects():
    yield DEFECTS
    DEFECTS.clear()
