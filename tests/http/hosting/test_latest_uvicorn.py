"""We override a private method of uvicorn, and users install its latest release instead of the locked one."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(300)]

FOLDER = Path(__file__).parent


def test_the_connections_work_on_the_latest_release(tmp_path):
    install = ["pip", "install", "--quiet", "--no-deps", "--target", tmp_path, "uvicorn", "httptools"]
    subprocess.run([sys.executable, "-m", *install], check=True)
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    imported = subprocess.check_output([sys.executable, "-c", "import uvicorn; print(uvicorn)"], env=environment)
    assert str(tmp_path) in imported.decode()

    tests = ["pytest", "-q", FOLDER / "test_connections.py", FOLDER / "test_life_cycle.py", "-m", "not slow"]
    done = subprocess.run([sys.executable, "-m", *tests], env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
