"""A step for a real slot process."""

import threading

from actorkit import Retry, Workers, step, step_attempt

pool = Workers("retry-processes")


@step(on=pool, timeout_s=1, retry=Retry(first_s=3_600, final=(TimeoutError,), delay=lambda error: error.args[0]))
def rt_hangs() -> None:
    if step_attempt().number == 1:
        raise ValueError(0.01, threading.Lock())  # No process can send this error.
    threading.Event().wait()
