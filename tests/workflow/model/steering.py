"""The reference model's pauses and requests.

A paused run is first *draining*: attempts are in flight, and the function goes on. Then it is *resting*: timers,
signals and cancellations are deferred. After the pause they are delivered in order, and only then do steps begin.
"""

from contextlib import contextmanager
from math import inf

from actorkit.errors import Rejected

_GAP_S = 0.003


class Gate:
    """The pause of one run."""

    def __init__(self, model):
        self.has_own_pause = False
        self.is_closed = self.is_terminated = False
        self._model = model
        self._attempts = []
        self._deferred = []
        self._blocked = []
        self._resumes = []
        self._draining = None
        self._is_opening = False
        self.update()

    @property
    def is_resting(self):
        return self.is_terminated or (self.is_closed and not self._attempts and not self._is_opening)

    def update(self):
        """Act on a change of the run's own pause or of the workflow's."""
        if self.has_own_pause or self._model.is_paused:
            self.is_closed = True
            if self._attempts and self._draining is None:
                self._draining = [self._model.loop.now_s, inf]
                self._model.draining.append(self._draining)
            if {"flaky", "meets cancellation"} & set(self._attempts):
                self.exclude("a retry")
        elif self.is_closed:
            self._model.spawn(self._open())

    def resume(self):
        self.has_own_pause = False
        self.update()
        _release(self._resumes)

    def close_for_ever(self):
        """Freeze a terminated run: none of its code runs again."""
        self.is_closed = self.is_terminated = True

    def resumed(self):
        """A future for the next ``resume`` of this run."""
        self._resumes.append(self._model.loop.create_future())
        return self._resumes[-1]

    def exclude(self, what):
        if self.is_closed:
            self._model.ambiguity = f"{what} during a pause is not modelled"

    @contextmanager
    def attempt(self, kind):
        self._attempts.append(kind)
        try:
            yield
        finally:
            self._attempts.remove(kind)
            if not self._attempts and self._draining is not None:
                self._draining[1], self._draining = self._model.loop.now_s, None

    def defer(self, kind, deliver):
        """Call ``deliver`` now, or after the pause."""
        if self.is_resting:
            self._deferred.append((kind, deliver))
        else:
            deliver()

    async def admit(self, kind):
        """Wait until an operation of this kind may go on."""
        if not self.is_closed:
            return
        future = self._model.loop.create_future()
        if kind in ("signal", "child"):
            self.defer(kind, lambda: _release([future]))
        elif kind == "grant":
            self.exclude("a grant")
        else:
            self._blocked.append((kind, future))
        try:
            await future
        finally:
            if future.cancelled() and kind != "begin":
                self._model.ambiguity = f"{kind} is cancelled during a pause"

    async def _open(self):
        deferred, self._deferred, self._is_opening = self._deferred, [], True
        kinds = {kind for kind, _ in deferred}
        if (len(deferred) > 1 and kinds & {"cancel", "child"}) or ("child" in kinds and self._blocked):
            self._model.ambiguity = "a cancellation or a child's end has no fixed place among deferred events"
        for _, deliver in deferred:
            if any(kind != "begin" for kind, _ in self._blocked):
                self._model.ambiguity = "a command may go before a deferred event"
            deliver()
            await self._model.loop.pause_for(_GAP_S)
        self.is_closed = self._is_opening = False
        blocked, self._blocked = self._blocked, []
        _release([future for _, future in blocked])


def _release(futures):
    while futures:
        if not (future := futures.pop(0)).done():
            future.set_result(None)


class Received:
    """The block of ``run.receive``."""

    def __init__(self, answers, wait):
        self._answers, self._wait = answers, wait

    async def __aenter__(self):
        self.value = await self._wait()
        return self

    def reply(self, reply):
        self._answers[self.value.number] = reply

    async def __aexit__(self, kind, error, trace):
        if error is None:
            return False
        _, others = BaseExceptionGroup("", [error]).split(Rejected)
        self.reply("rejected" if others is None else "Unanswered")
        return others is None
