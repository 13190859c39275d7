"""The code on the pages about testing passes as a test suite."""

import subprocess
import sys

import pytest

from tests.docs.pages import blocks, save_files, shell

pytestmark = pytest.mark.slow

PAGES = (
    "how-to/testing.md",
    "how-to/test-a-workflow.md",
    "how-to/test-a-cluster.md",
    "reference/testing.md",
)


@pytest.mark.parametrize("seeds", [3, pytest.param(20, marks=pytest.mark.long)])
def test_the_tests_on_the_pages_pass(tmp_path, sim_seed, seeds):
    for page in PAGES:
        assert all(block.startswith("# ") for block in blocks(page)), "each block names its file"
        save_files(page, tmp_path)
    shell("git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm Start", tmp_path)
    command = "pytest -q -p no:cacheprovider -p no:asyncio -W error"
    shell(f"{command} --golden-update test_wallets.py", tmp_path)
    assert " passed" in shell(f"{command} --sim-runs={seeds} --sim-seed={sim_seed}", tmp_path)


def test_the_message_on_the_page_is_the_one_that_is_given(tmp_path):
    [shown] = blocks("how-to/testing.md", "text")
    save_files("how-to/testing.md", tmp_path)
    wrong = (
        "from actorkit.testing import given; from wallets import *; "
        "given(Wallet, Moved(10)).when(lambda ann: ann.withdraw(3)).emits(Moved(-4))"
    )
    done = subprocess.run([sys.executable, "-c", wrong], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert shown in done.stderr
