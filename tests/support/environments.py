"""Makes an environment for ``make test-pythons``.

Usage: ``python -m tests.support.environments VERSION DIRECTORY LOCK [--lowest]``.

It gets that Python from conda-forge, and the ``test`` extra in the locked or the lowest allowed versions. For the
lowest versions it prefers the Python on the PATH, whose SQLite is usually older. If the variable ``UV`` has the
path of uv, it tries uv before pip.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

from packaging.utils import canonicalize_name

from tests.support.lowest_versions import lowest

_PROJECT = Path(__file__).parents[2]
_ATTEMPTS = 3
_ATTEMPT_MAX_S = 300
_UV = os.environ.get("UV")
_VENV = ("-m", "venv", "--without-pip") if _UV else ("-m", "venv")
_TIED = ("multidict", "pydantic-core", "opentelemetry-sdk", "opentelemetry-semantic-conventions")
"""Their locked versions conflict with the lowest versions of other packages, so the installer chooses them."""


def _succeeds(*command: str | Path) -> bool:
    try:
        return subprocess.run(command, cwd=_PROJECT, timeout=_ATTEMPT_MAX_S, check=False).returncode == 0
    except (FileNotFoundError, subprocess.TimeoutExpired):
        return False


def _make_environment(version: str, directory: Path, *, prefers_path: bool) -> None:
    if prefers_path and _succeeds(f"python{version}", *_VENV, "--clear", directory):
        return
    interpreter = directory / "interpreter"
    for _ in range(_ATTEMPTS):
        shutil.rmtree(directory, ignore_errors=True)
        _succeeds(sys.executable, "-m", "tests.support.programs", "python", interpreter, f"{version}.*")
        for python in (interpreter / "bin" / "python", f"python{version}"):
            if _succeeds(python, *_VENV, directory):
                return
    raise SystemExit(f"Python {version} could not be installed from conda-forge. Put python{version} on the PATH.")


def _name(pin: str) -> str:
    return canonicalize_name(pin.partition("==")[0])


def _with_lowest(locked: list[str]) -> list[str]:
    pins = lowest()
    replaced = {*map(_name, pins), *_TIED}
    return pins + [line for line in locked if _name(line) not in replaced]


def _install(directory: Path, pins: list[str]) -> None:
    constraints = directory / "constraints.txt"
    constraints.write_text("\n".join(pins) + "\n")
    # Without a wheel pip would compile for many minutes. Bytecode is cached for the modules that tests import.
    options = ("--quiet", "--only-binary=:all:", "--no-compile", "--constraint", constraints, "-e", ".[test]")
    python = directory / "bin" / "python"
    if _UV:
        if _succeeds(_UV, "pip", "install", "--python", python, *options, "--no-binary=actorkit"):
            return
        _succeeds(python, "-m", "ensurepip")
    pip = (python, "-m", "pip", "install", "--disable-pip-version-check", *options)
    if not any(_succeeds(*pip) for _ in range(_ATTEMPTS)):
        raise SystemExit(f"pip could not install the test extra of pyproject.toml with the versions in {constraints}.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version")
    parser.add_argument("directory", type=lambda text: Path(text).absolute())
    parser.add_argument("lock", type=Path)
    parser.add_argument("--lowest", action="store_true")
    options = parser.parse_args()
    locked = options.lock.read_text().splitlines()
    _make_environment(options.version, options.directory, prefers_path=options.lowest)
    _install(options.directory, _with_lowest(locked) if options.lowest else locked)
    (options.directory / "programs").symlink_to(Path(sys.prefix) / "programs")


if __name__ == "__main__":
    main()
