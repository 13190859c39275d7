"""Released versions of actorkit and their data, unpacked for tests."""

import gzip
import io
import subprocess
import tarfile
from pathlib import Path

PROJECT = Path(__file__).parents[2]
JOURNALS = Path(__file__).parent / "journals"
CLUSTER_RELEASES = ("7f5fd7a", "e6edec2")
"""The releases whose nodes can share a cluster with the working tree."""


def _git(commit, *arguments):
    done = subprocess.run(["git", *arguments], cwd=PROJECT, capture_output=True, check=False)
    assert done.returncode == 0, f"This test needs the commit {commit}: run `git fetch --unshallow`."
    return done.stdout


def released_file(commit, path):
    """Returns the text of one file of a released commit."""
    return _git(commit, "show", f"{commit}:{path}").decode()


def unpack_release(commit, directory):
    """Writes the files of a released commit into ``directory``, and returns it."""
    with tarfile.open(fileobj=io.BytesIO(_git(commit, "archive", commit))) as files:
        files.extractall(directory, filter="data")
    return directory


def unpack_data(commit, directory):
    """Writes the data that a release stored into ``directory``, and returns it."""
    for packed in (JOURNALS / commit).glob("*.gz"):
        (directory / packed.stem).write_bytes(gzip.decompress(packed.read_bytes()))
    return directory
