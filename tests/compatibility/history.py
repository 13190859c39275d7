"""Released versions of actorkit and their data, unpacked for tests."""

import fcntl
import gzip
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.programs import directory_of

PROJECT = Path(__file__).parents[2]
JOURNALS = Path(__file__).parent / "journals"
_BYTECODE = PROJECT / "build" / "bytecode-of-releases"
COMMITS = {
    "0.1.0": "5eb834a",
    "0.1.1": "7f5fd7a",
    "0.2.0": "e6edec2",
    "0.3.0": "cd340414",
    "0.4.0": "8a27cc28",
    "0.5.0": "b2acdd4e",
    "0.6.0": "e0ec48d0",
    "0.7.0": "a7123dc0",
    "0.8.0": "f4e2c84c",
    "0.9.0": "d90a82e0",
    "0.10.0": "e2164806",
    "0.11.0": "d0607956",
}
"""The commit of each release."""
PREVIOUS_RELEASE = list(COMMITS)[-1]
"""The only release whose nodes can share a cluster with the working tree, or be rolled back to."""


def with_previous(*releases):
    """The cases of a test that runs a release. Each change runs the previous one, and the release check the others."""
    older = [pytest.param(each, marks=pytest.mark.old_release) for each in releases if each != PREVIOUS_RELEASE]
    return [*older, PREVIOUS_RELEASE]


def _git(commit, *arguments):
    done = subprocess.run(["git", *arguments], cwd=PROJECT, capture_output=True, check=False)
    assert done.returncode == 0, f"This test needs the commit {commit}: run `git fetch --unshallow`."
    return done.stdout


def released_file(release, path):
    """Returns the text of one file of a release."""
    commit = COMMITS.get(release, release)
    return _git(commit, "show", f"{commit}:{path}").decode()


def unpack_release(release, directory):
    """Writes the files of a release into ``directory``, and returns it."""
    commit = COMMITS.get(release, release)
    archive = _git(commit, "archive", commit)
    directory.mkdir(parents=True, exist_ok=True)
    # The module ``tarfile`` needs a second longer.
    subprocess.run(["tar", "-xf", "-", "--no-same-owner"], input=archive, cwd=directory, check=True)
    # Compiling a release takes seconds. All copies have the commit's timestamps, so they can share their bytecode.
    for package in {file.parent for file in (directory / "actorkit").rglob("*.py")}:
        shared = _BYTECODE / commit / package.relative_to(directory)
        shared.mkdir(parents=True, exist_ok=True)
        (package / "__pycache__").symlink_to(shared)
    return directory


def _project_of(tree):
    return tomllib.loads((tree / "pyproject.toml").read_text())["project"]


def python_for(tree):
    """Returns an interpreter for the workflows of an unpacked release. Before 0.3.0, they need 3.13 or earlier."""
    if "Programming Language :: Python :: 3.15" in _project_of(tree)["classifiers"]:
        return sys.executable
    directory = directory_of("python-3.13")
    python, stamp = directory / "bin" / "python", directory / ".installed"
    with directory.with_name("python-3.13.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists():
            programs = [sys.executable, "-m", "tests.support.programs"]
            subprocess.run([*programs, "python", directory, "3.13.*"], cwd=PROJECT, check=True)
            pip = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet"]
            needed = _project_of(PROJECT)["dependencies"]
            subprocess.run([*pip, "--constraint", PROJECT / "requirements.lock", *needed], check=True)
            stamp.touch()
    return python


def unpack_data(release, directory):
    """Writes the data that a release stored into ``directory``, and returns it."""
    for packed in (JOURNALS / release).glob("*.gz"):
        (directory / packed.stem).write_bytes(gzip.decompress(packed.read_bytes()))
    return directory
