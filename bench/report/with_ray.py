"""One Ray actor per entity, each with its own SQLite log, since Ray does not store an actor's state."""

import gc
import pickle
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from bench.report.driver import Actors
from bench.report.with_python import LoggedActors
from bench.report.workloads import Request, Workload


class _Worker:
    """Runs in a Ray actor. Requests and replies are bytes, which Ray passes without its slower serializer."""

    def __init__(self, gc_thresholds: tuple[int, int, int]) -> None:
        gc.freeze()
        gc.set_threshold(*gc_thresholds)

    def open(self, application: str, path: Path, snapshot_interval: int) -> None:
        self._actors = LoggedActors(application, path, snapshot_interval)

    def handle(self, message: bytes) -> bytes:
        request, is_last = pickle.loads(message)
        reply = self._actors.handle(request)
        if is_last:
            self._actors.commit()
        return pickle.dumps(reply)

    def handle_batch(self, message: bytes) -> bytes:
        replies = [self._actors.handle(request) for request in pickle.loads(message)]
        self._actors.commit()
        return pickle.dumps(replies)

    def recover(self, actor: str, version: int) -> bytes:
        return pickle.dumps(self._actors.recover(actor, version))

    def snapshots(self) -> int:
        return self._actors.snapshots()

    def close(self) -> None:
        self._actors.close()


class _Remote:
    def __init__(self, ray: Any, live: dict[str, Any], second: dict[str, Any]) -> None:
        self._ray = ray
        self._live = live
        self._second = second

    async def send(self, requests: list[Request]) -> list[Any]:
        # Ray keeps the order of one caller's calls, so an actor's last request of the wave can commit them all.
        last = {request.actor: number for number, request in enumerate(requests)}
        calls = [
            self._live[request.actor].handle.remote(pickle.dumps((request, number == last[request.actor])))
            for number, request in enumerate(requests)
        ]
        return [pickle.loads(reply) for reply in self._ray.get(calls)]

    async def recover(self, actor: str, version: int) -> Any:
        return pickle.loads(self._ray.get(self._second[actor].recover.remote(actor, version)))

    async def snapshots(self) -> int:
        return sum(self._ray.get([worker.snapshots.remote() for worker in self._live.values()]))


class _Batched(_Remote):
    """Makes one call per actor and wave, instead of one per request."""

    async def send(self, requests: list[Request]) -> list[Any]:
        batches: dict[str, list[Request]] = {}
        for request in requests:
            batches.setdefault(request.actor, []).append(request)
        calls = [self._live[actor].handle_batch.remote(pickle.dumps(batch)) for actor, batch in batches.items()]
        replies = {actor: iter(pickle.loads(each)) for actor, each in zip(batches, self._ray.get(calls), strict=True)}
        return [next(replies[request.actor]) for request in requests]


class RayActors:
    """Reuses actor processes from run to run, because they are slow to start."""

    def __init__(self, ray: Any) -> None:
        self._ray = ray
        self._class = ray.remote(num_cpus=0, enable_task_events=False)(_Worker)
        self._workers: list[Any] = []

    @asynccontextmanager
    async def start(self, workload: Workload, directory: Path, *, batched: bool = False) -> AsyncGenerator[Actors]:
        names = [end.actor for end in workload.ends]
        checked = sorted({wave.check.actor for wave in workload.waves if wave.check})
        count = len(names) + len(checked)
        self._workers += [self._class.remote(gc.get_threshold()) for _ in range(count - len(self._workers))]
        # Idle processes would take processor time from the run.
        for worker in self._workers[count:]:
            self._ray.kill(worker)
        del self._workers[count:]
        live = dict(zip(names, self._workers, strict=False))
        second = dict(zip(checked, self._workers[len(names) :], strict=True))
        for workers in (live, second):
            self._ray.get(
                [
                    worker.open.remote(workload.application, directory / f"{name}.db", workload.snapshot_interval)
                    for name, worker in workers.items()
                ]
            )
        try:
            # Without timed checks, an actor reads back its own log for the final comparison.
            yield (_Batched if batched else _Remote)(self._ray, live, live | second)
        finally:
            self._ray.get([worker.close.remote() for worker in self._workers])
