"""The steps that the tests of slots run, most of which misbehave."""

import asyncio
import ctypes
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from actorkit import (
    HoldRun,
    Rejected,
    Sealed,
    Workers,
    current_context,
    dependency,
    inject,
    last_progress,
    progress,
    publish,
    step,
    step_cancelled,
    step_key,
)
lazy from actorkit.persistence.erasure import Vault

pool = Workers("slot-tests")
Workers("slot-tests-empty")
leaked = []


def hold_gil():
    while True:
        ctypes.PyDLL(None).sleep(600)


@dependency
def model():
    yield os.urandom(8).hex()
    print("the model is closed")


@dependency
def slow_model():
    ctypes.PyDLL(None).sleep(2)


@dependency
async def vault():
    async with Vault("sqlite:///keys.db") as opened:
        yield opened


OVERRIDES = [model.override("fake")]


@step(on=pool)
def slot_echo(text: str) -> str:
    return text


@step(on=pool)
def slot_identity(loaded: str = inject(model)) -> tuple[int, str, str]:
    return os.getpid(), os.environ["ACTORKIT_SLOT"], loaded


@step(on=pool)
async def slot_loads_slowly(loaded: None = inject(slow_model)) -> None:
    pass


@step(on=pool)
async def slot_unseals(value: Sealed[str], keys: object = inject(vault)) -> str:
    return await keys.open(value)


@step(on=pool)
def slot_context() -> tuple[str, str, int]:
    before = last_progress(0)
    publish("part", channel="log")
    for number in range(5_000):
        progress(number)
    return step_key(), current_context()["user"], before


@step(on=pool)
def slot_raises(what: str) -> int:
    if what == "unstorable":
        return threading.Lock()
    while what == "flood":
        publish(bytes(60_000))
    raise {
        "rejection": Rejected("no"),
        "hold": HoldRun("fix it"),
        "exit": SystemExit(3),
        "cancelled": asyncio.CancelledError(),
        "unpicklable": ValueError(threading.Lock(), "\udc80"),
    }[what]


@step(on=pool)
async def slot_publishes() -> None:
    while True:
        publish(1, channel="log")
        await asyncio.sleep(0.01)


@step(on=pool)
def slot_crashes(how: str) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    fork = multiprocessing.get_context("fork").Process(target=hold_gil)
    fork.start()
    publish(fork.pid)
    for number in range(5_000):
        progress(number)
    {"segfault": lambda: ctypes.string_at(0), "kill": lambda: os.kill(os.getpid(), 9), "exit": lambda: os._exit(0)}[
        how
    ]()


@step(on=pool)
def slot_blocks(how: str, program: bool = False) -> None:
    if program:
        leaked.append(subprocess.Popen(["sleep", "600"]))
    pids = [os.getpid(), os.getppid(), *(each.pid for each in leaked)]
    progress(pids)
    Path(f"pids.{os.getpid()}").write_text(" ".join(map(str, pids)))
    Path(f"pids.{os.getpid()}").replace("pids")
    if how == "gil":
        hold_gil()
    while not step_cancelled() and not Path("finish").exists():
        time.sleep(0.01)


@step(on=pool)
async def slot_awaits(how: str = "") -> None:
    def in_thread():
        progress([os.getpid()])
        time.sleep(600)

    if how == "to_thread":
        await asyncio.to_thread(in_thread)
    if how == "thread":
        threading.Thread(target=in_thread).start()
    progress([os.getpid()])
    with suppress(asyncio.CancelledError):
        await asyncio.Event().wait()


@step(on=pool)
def slot_leaks(mb: int) -> int:
    leaked.append(b"x" * (mb << 20))
    return os.getpid()


@step(on=pool)
def slot_multiprocessing(method: str) -> list[int]:
    context = multiprocessing.get_context(method)
    with context.Pool(1) as processes:
        total = sum(processes.map(abs, [-1, -2]))
    quick = context.Process(target=publish if method == "fork" else abs, args=(1,))
    slow = context.Process(target=time.sleep, args=(600,))
    quick.start()
    slow.start()
    slow.terminate()
    quick.join()
    slow.join()
    return [total, quick.exitcode, slow.exitcode]


@step(on=pool)
def slot_inherited() -> str:
    program = "import os; print([fd for fd in range(3, 2000) if os.path.exists(fd)], end='')"
    return sys.stdin.read() + subprocess.check_output([sys.executable, "-Sc", program], close_fds=False, text=True)


@dependency
def opening_thread():
    return threading.get_ident()


@step(on=pool)
def slot_sets_an_alarm(seconds: float, opened_in: int = inject(opening_thread)) -> str:
    def expire(*_):
        raise TimeoutError

    assert opened_in == threading.get_ident()
    asyncio.run(asyncio.sleep(0))
    signal.signal(signal.SIGALRM, expire)
    publish("the loop still runs")
    with suppress(TimeoutError):
        signal.setitimer(signal.ITIMER_REAL, seconds)
        if seconds > 1:
            return "forgot the alarm"
        time.sleep(600)
    return "gave up"


@step(on=pool)
async def slot_reads_the_alarm() -> float:
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    return signal.getitimer(signal.ITIMER_REAL)[0]


@step(on=pool)
def slot_starts_a_session(is_orphan: bool, ending: str) -> None:
    script = "sleep 600 & echo $!" if is_orphan else "sleep 600 & echo $!; wait"
    leaked.append(subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE, start_new_session=True))
    pid = int(leaked[-1].stdout.readline())
    if is_orphan:
        leaked[-1].wait()
    progress([pid])
    if ending == "crash":
        os._exit(1)
    while ending == "ignores" or not step_cancelled():
        time.sleep(0.01)


@step(on=pool)
def slot_starts_a_daemon() -> int:
    leaked.append(subprocess.Popen(["sleep", "60"], start_new_session=True))
    time.sleep(0.02)  # Start times have a resolution of 10 ms.
    return leaked[-1].pid
