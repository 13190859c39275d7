"""One busy pool with idempotency keys, through the loss of its node."""

import pytest

from bench.http.keyed_pool import measure

pytestmark = pytest.mark.slow


@pytest.mark.heavy
def test_every_request_acts_once_and_every_repeated_key_gets_its_first_answer(tmp_path):
    figures = measure(tmp_path, requests=5_000)
    assert figures["retries"] > 0
    assert (figures["effects"], figures["changed_answers"], figures["reserved"]) == (5_000, 0, 0)
