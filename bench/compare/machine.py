"""Describes the machine and the source tree that a measurement ran on."""

import os
import platform
import re
import statistics
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil

import actorkit
from bench.compare.environments import ROOT


def _processor() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.*)", cpuinfo.read_text()) if cpuinfo.exists() else None
    return model[1] if model else platform.machine()


def _sync_ms(directory: Path) -> float:
    """The median time to overwrite one page of a file and sync it, as a write-ahead log does."""
    sync = getattr(os, "fdatasync", os.fsync)
    times_s = []
    with (directory / "sync").open("wb", buffering=0) as file:
        for _ in range(100):
            begin_s = time.perf_counter()
            os.pwrite(file.fileno(), os.urandom(8192), 0)
            sync(file.fileno())
            times_s.append(time.perf_counter() - begin_s)
    return round(statistics.median(times_s) * 1e3, 3)


def file_system(directory: Path) -> str:
    mounts = [each for each in psutil.disk_partitions(all=True) if directory.resolve().is_relative_to(each.mountpoint)]
    return max(reversed(mounts), key=lambda each: len(each.mountpoint)).fstype if mounts else "unknown"


def _release() -> str:
    """actorkit's version, with ``+dev`` if the changelog lists changes since that release."""
    if re.search(r"^## Unreleased\s+(###|-)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE):
        return f"{actorkit.__version__}+dev"
    return actorkit.__version__


def describe(directory: Path) -> dict[str, Any]:
    """The hardware, the disk under ``directory``, and how busy the machine is just before the measurement."""
    commit = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, text=True).stdout
    return {
        "date": datetime.now(UTC).date().isoformat(),
        "release": _release(),
        "commit": commit.strip() or "unknown",
        "processor": _processor(),
        "cores": os.cpu_count(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30),
        "system": f"{platform.system()} {platform.release().partition('-')[0]}",
        "file_system": file_system(directory),
        "sync_ms": _sync_ms(directory),
        "busy_percent": psutil.cpu_percent(0.5),
    }
