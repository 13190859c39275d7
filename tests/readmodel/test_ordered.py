"""The sorted collections against plain sorting, with tiny nodes so that they split, empty and collapse all the time."""

import random

import pytest

from actorkit.readmodel.reading import ordered
from actorkit.readmodel.reading.ordered import Pairs, SortedKeys, keys_in_order

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("width", [2, 3, 8])
@pytest.mark.parametrize("distinct_values", [1, 6, 1000])
def test_collections_stay_sorted_while_they_grow_and_shrink(monkeypatch, sim_seed, width, distinct_values):
    monkeypatch.setattr(ordered, "_CHUNK_MAX", width)
    monkeypatch.setattr(ordered, "_NODE_MAX", width)
    rng = random.Random(sim_seed)
    keys, pairs, model = SortedKeys(), Pairs(), {}
    for share_added in (0.9, 0.0, 0.6, 0.1):
        for _ in range(400):
            key = str(rng.randrange(80))
            if key in model:
                keys.remove(key)
                pairs.remove(model.pop(key), key)
            if rng.random() < share_added:
                model[key] = rng.randrange(distinct_values)
                keys.add(key)
                pairs.add(model[key], key)
            assert list(keys) == sorted(model)
            assert len(pairs) == len(model)
            low, high = rng.randrange(distinct_values), rng.randrange(distinct_values)
            low_included, high_included = rng.random() < 0.5, rng.random() < 0.5
            wanted = range(low + (not low_included), high + high_included)
            expected = sorted(key for key, value in model.items() if value in wanted)
            span = pairs.span(low, high, low_included, high_included)
            assert len(span) == len(expected)
            assert list(keys_in_order([span], lazily=True)) == expected
            assert list(keys_in_order([span], lazily=False)) == expected
