"""Released versions of actorkit and their data, unpacked for tests."""

import gzip
import io
import subprocess
import tarfile
from pathlib import Path

PROJECT = Path(__file__).parents[2]
JOURNALS = Path(__file__).parent / "journals"


def unpack_release(commit, directory):
    """Writes the files of a released commit into ``directory``, and returns it."""
    archive = subprocess.run(["git", "archive", commit], cwd=PROJECT, capture_output=True, check=False)
    assert archive.returncode == 0, f"This test needs the commit {commit}: run `git fetch --unshallow`."
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(directory, filter="data")
    return directory


def unpack_data(commit, directory):
    """Writes the data that a release stored into ``directory``, and returns it."""
    for packed in (JOURNALS / commit).glob("*.gz"):
        (directory / packed.stem).write_bytes(gzip.decompress(packed.read_bytes()))
    return directory
