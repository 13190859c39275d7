"""The histogram of an application's requests.

prometheus_client's own histogram takes two locks and walks its buckets for each request. The event loop needs neither.
"""

from collections.abc import Iterator
from functools import cache
from http import HTTPMethod
from itertools import accumulate
from typing import Final

import prometheus_client
from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from actorkit._util.histogram import Histogram
from actorkit.errors import ConfigurationError

_BOUNDS_S: Final = tuple(prometheus_client.Histogram.DEFAULT_BUCKETS[:-1])
_METHODS: Final = frozenset(map(str, HTTPMethod))
_HELP: Final = "The time from a request's headers to those of its response, in seconds."


class RequestMetric(Collector):
    def __init__(self, name: str) -> None:
        self._name = name
        self._series: dict[tuple[str, str, int], Histogram] = {}

    def observe(self, method: str, route: str, status: int, duration_s: float) -> None:
        if method not in _METHODS:  # A client must not be able to create series.
            method = "other"
        labels = method, route, status
        histogram = self._series.get(labels)
        if histogram is None:
            histogram = Histogram(_BOUNDS_S)
            self._series[labels] = histogram
        histogram.observe(duration_s)

    def collect(self) -> Iterator[Metric]:
        family = HistogramMetricFamily(self._name, _HELP, labels=("method", "route", "status"))
        bounds = [*map(str, _BOUNDS_S), "+Inf"]
        for (method, route, status), histogram in self._series.copy().items():
            buckets = list(zip(bounds, accumulate(histogram.counts), strict=True))
            family.add_metric((method, route, str(status)), buckets, histogram.sum_s)
        yield family


@cache
def registered_metric(name: str) -> RequestMetric:
    metric = RequestMetric(name)
    try:
        prometheus_client.REGISTRY.register(metric)
    except ValueError as error:
        raise ConfigurationError(f"The metric {name!r} cannot be registered: {error}. Give another name.") from None
    return metric
