"""Installs the peers under ``build/compare``, each into an environment of its own.

Every Python program runs on the same interpreter, conda-forge's, which is built with PGO and LTO. The environments hold
actorkit's dependencies but never actorkit, which is imported from the working tree.
"""

import asyncio
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path

lazy from rattler import Channel, Subdir, VirtualPackage, install, solve

ROOT = Path(__file__).parents[2]
BUILD = ROOT / "build" / "compare"
PEKKO = Path(__file__).with_name("programs") / "pekko"
PYTHON = "3.15"
INSTALL_MAX_S = 900


class NotInstalled(Exception):
    """A peer cannot be installed on this machine. The message says why."""


def _run(command: Sequence[str | Path], cwd: Path = ROOT) -> None:
    try:
        done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=INSTALL_MAX_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NotInstalled(str(error)) from error
    if done.returncode:
        output = (done.stdout + done.stderr).strip() or f"{command[0]} exited with status {done.returncode}"
        print(output, file=sys.stderr)
        lines = output.splitlines()
        raise NotInstalled(next((line for line in lines if "ERROR" in line), lines[-1]))


def _once(name: str, wanted: str, install: Callable[[Path], None]) -> Path:
    """The directory ``name``, installed anew unless it already holds what is ``wanted``."""
    directory = BUILD / name
    stamp = directory / ".installed"
    if not stamp.exists() or stamp.read_text() != wanted:
        print(f"installing {name}", flush=True)
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        install(directory)
        stamp.write_text(wanted)
    return directory


def _base_python(version: str) -> Path:
    """conda-forge's interpreter of this minor version."""
    spec = f"python {version}.*"
    home = _once(f"python-{version}", spec, lambda directory: _run([sys.executable, "-m", __name__, spec, directory]))
    return home / "bin" / "python"


def actorkit_requirements() -> list[str]:
    """The dependencies of actorkit on PostgreSQL, in the locked versions."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    needed = [*project["dependencies"], *project["optional-dependencies"]["postgres"]]
    return [*needed, "--constraint=requirements.lock"]


def python_with(name: str, requirements: Sequence[str], version: str = PYTHON) -> Path:
    """The interpreter of the environment ``name``, which has ``requirements`` installed."""
    base = _base_python(version)

    def install(directory: Path) -> None:
        _run([base, "-m", "venv", directory])
        _run([directory / "bin" / "python", "-m", "pip", "install", "--disable-pip-version-check", *requirements])

    return _once(name, "\n".join([version, *requirements]), install) / "bin" / "python"


def has_compiler() -> bool:
    return shutil.which("cc") is not None


def pekko_class_path() -> list[str]:
    """The compiled program, its configuration and the jars that Maven fetches."""
    if missing := [program for program in ("java", "javac", "mvn") if shutil.which(program) is None]:
        raise NotInstalled(f"it needs a JDK (25 or newer) and Maven; not on the PATH: {', '.join(missing)}")

    def install(directory: Path) -> None:
        shutil.copy(PEKKO / "pom.xml", directory)
        goal = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath"
        _run(["mvn", "-B", "-q", goal, "-Dmdep.outputFile=jars"], cwd=directory)
        _run(["javac", "-cp", (directory / "jars").read_text(), "-d", directory / "classes", *PEKKO.glob("*.java")])

    sources = "".join(file.read_text() for file in [PEKKO / "pom.xml", *sorted(PEKKO.glob("*.java"))])
    directory = _once("pekko", sources, install)
    return [str(directory / "classes"), str(PEKKO), *(directory / "jars").read_text().split(os.pathsep)]


async def _install_from_conda_forge(spec: str, directory: str) -> None:
    platforms = [Subdir.current(), "noarch"]
    packages = await solve(
        [Channel("conda-forge")], [spec], platforms=platforms, virtual_packages=VirtualPackage.detect()
    )
    await install(packages, directory, show_progress=False)


if __name__ == "__main__":
    asyncio.run(_install_from_conda_forge(*sys.argv[1:]))
    os._exit(0)  # rattler's threads can abort the interpreter while it shuts down.
