"""Counting a batch of durations gives the same histogram as counting each."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit._util.histogram import Histogram

pytestmark = pytest.mark.thorough


@given(st.lists(st.integers(-1, 40).map(lambda quarters: quarters / 4)))
def test_a_batch_is_counted_like_its_single_durations(durations_s):
    single, batch = Histogram((0.25, 1.0, 5.0)), Histogram((0.25, 1.0, 5.0))
    for duration_s in durations_s:
        single.observe(duration_s)
    batch.observe_all([1_000 - duration_s for duration_s in durations_s], 1_000)
    assert (batch.counts, batch.sum_s) == (single.counts, pytest.approx(single.sum_s))
