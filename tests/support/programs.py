"""Installs what tests and checks run beside Python's packages: builds of conda-forge, and generators of clients."""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import SkipTest

lazy from rattler import Channel, Subdir, VirtualPackage, install, solve

__all__ = ["directory_of", "node_environment", "required"]

_VERSIONS = {"postgresql": "18.*", "nodejs": "26.*", "redis-server": "8.*", "etcd": ">=3.4", "seaweedfs": ">=4"}
_VERSIONS["python"] = f"{sys.version_info.major}.{sys.version_info.minor}.*"
_ON_DEMAND = {"etcd", "python", "seaweedfs"}
"""Only `long` tests need these, and install them when they do."""
_PYTHON_GENERATOR = ["openapi-python-client==0.29.1", "ruamel.yaml==0.19.1", "shellingham==1.5.4", "typer==0.27.3"]
"""The generator declares httpx<0.29, which excludes the locked version. The extra ``dev`` has its other needs."""


def directory_of(program: str) -> Path:
    """Where the program is installed, if conda-forge could be reached."""
    return Path(sys.prefix) / "programs" / program


def required(program: str) -> str:
    """Return the path of a program, or skip the test if it is missing. CI counts such a skip as a failure."""
    folders = [str(directory_of(program) / "bin"), os.environ["PATH"], "/usr/sbin"]
    path = shutil.which(program, path=os.pathsep.join(folders))
    if path is None:
        # pytest takes this for a skip. The module also runs where pytest is not installed.
        raise SkipTest(f"{program} is not on the PATH. docs/contributing/tests.md says how to install it.")
    return path


def node_environment() -> dict[str, str]:
    """This process's environment, with Node.js and the programs of the npm packages first on the PATH."""
    first = directory_of("nodejs") / "bin", directory_of("typescript") / "node_modules" / ".bin"
    return {**os.environ, "PATH": os.pathsep.join([*map(str, first), os.environ["PATH"]])}


def _install_typescript() -> None:
    """Installs the locked npm packages, from the registry that npm is configured with."""
    directory = directory_of("typescript")
    shutil.copytree(Path(__file__).with_name("typescript"), directory, dirs_exist_ok=True)
    command = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier", "--loglevel=error"]
    try:
        subprocess.run(command, cwd=directory, env=node_environment(), check=True, timeout=600)
    except (OSError, subprocess.SubprocessError) as error:
        print(f"npm: {error} The test of the TypeScript client will be skipped.", flush=True)


def _install_python_generator() -> None:
    options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--upgrade"]
    target = f"--target={directory_of('openapi-python-client')}"
    try:
        command = [sys.executable, "-m", "pip", "install", *options, target, *_PYTHON_GENERATOR]
        subprocess.run(command, check=True, timeout=600)
    except (OSError, subprocess.SubprocessError) as error:
        print(f"pip: {error} The test of the generated Python client will be skipped.", flush=True)


async def _install(program: str, directory: Path, version: str = "") -> None:
    packages = await solve(
        [Channel("conda-forge")],
        [f"{program} {version or _VERSIONS[program]}"],
        platforms=[Subdir.current(), "noarch"],
        virtual_packages=VirtualPackage.detect(),
    )
    await install(packages, directory, show_progress=False)


async def _main(arguments: list[str]) -> None:
    """Installs all into the environment, or with ``PROGRAM DIRECTORY [VERSION]`` one elsewhere."""
    if arguments:
        await _install(arguments[0], Path(arguments[1]), *arguments[2:])
        return
    for program in _VERSIONS:
        if program not in _ON_DEMAND:
            await _install(program, directory_of(program))


if __name__ == "__main__":
    try:
        asyncio.run(_main(sys.argv[1:]))
    except Exception as error:  # noqa: BLE001 - whatever it is, there may be programs on the PATH
        print(f"conda-forge: {error}. Programs are taken from the PATH instead.", flush=True)
    if not sys.argv[1:]:
        _install_typescript()
        _install_python_generator()
    # Without Python's own end, which the library's threads can run into and abort.
    os._exit(0)
