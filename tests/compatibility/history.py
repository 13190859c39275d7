"""Released versions of actorkit and their data, unpacked for tests."""

import atexit
import gzip
import io
import shutil
import subprocess
import tarfile
import tempfile
from functools import cache
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[2]
JOURNALS = Path(__file__).parent / "journals"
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
    with tarfile.open(fileobj=io.BytesIO(_git(commit, "archive", commit))) as files:
        files.extractall(directory)
    # Compiling a release takes seconds. All copies have the commit's timestamps, so they can share their bytecode.
    for package in {file.parent for file in (directory / "actorkit").rglob("*.py")}:
        shared = _bytecode_directory(commit) / package.relative_to(directory)
        shared.mkdir(parents=True, exist_ok=True)
        (package / "__pycache__").symlink_to(shared)
    return directory


@cache
def _bytecode_directory(commit):
    directory = tempfile.mkdtemp(prefix=f"actorkit-bytecode-{commit}-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return Path(directory)


def unpack_data(release, directory):
    """Writes the data that a release stored into ``directory``, and returns it."""
    for packed in (JOURNALS / release).glob("*.gz"):
        (directory / packed.stem).write_bytes(gzip.decompress(packed.read_bytes()))
    return directory
