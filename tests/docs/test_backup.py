"""The SQLite commands of the backup page work as written, on the journal of the quickstart."""

from __future__ import annotations

import pytest

from tests.docs.pages import blocks, save_files, shell

pytestmark = pytest.mark.slow


@pytest.mark.cpu_max_s(12)
def test_a_restore_goes_back_to_the_backup(tmp_path):
    save_files("quickstart.md", tmp_path)
    lines = "".join(blocks("how-to/back-up.md", "sh")).replace("shop.db", "pools.db").splitlines()
    _init, backup, verify, restore = [line for line in lines if line.startswith("actorkit") and "sqlite:" in line]
    assert shell("python main.py", tmp_path) == "free: 6\n"
    shell("\n".join([backup, verify, "python main.py", restore]), tmp_path)
    assert shell("python main.py", tmp_path) == "free: 2\n"
