"""Installs wheels into a new environment, without the network."""

import subprocess
import sys
import venv
import zipfile
from importlib.metadata import distribution, distributions
from pathlib import Path

from packaging.requirements import Requirement

_PROJECT = Path(__file__).parents[2]


def build_wheel(project: Path, directory: Path) -> Path:
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", directory], cwd=project, check=True
    )
    [wheel] = directory.glob("*.whl")
    return wheel


def install(wheel: Path, directory: Path) -> None:
    pip = [sys.executable, "-m", "pip", "--python", directory / "env/bin/python"]
    subprocess.run(
        [*pip, "install", "--no-deps", "--no-index", "--no-compile", "--ignore-installed", wheel], check=True
    )


def install_wheel(directory: Path, *requirements: str) -> Path:
    """Install actorkit's wheel, with links to only its base dependencies and ``requirements``. Return the script."""
    wheel = build_wheel(_PROJECT, directory)
    with zipfile.ZipFile(wheel) as archive:
        top_level = {name.partition("/")[0] for name in archive.namelist() if ".dist-info/" not in name}
    assert top_level == {"actorkit", "_actorkit_alembic.py", "_actorkit_main.py", "pytest_actorkit.py"}
    venv.create(directory / "env", symlinks=True)
    install(wheel, directory)
    [site] = directory.glob("env/lib/*/site-packages")
    for text in ("actorkit", *requirements):
        _link(Requirement(text), site)
    return directory / "env/bin/actorkit"


def _link(requirement: Requirement, site: Path) -> None:
    if requirement.name == "actorkit":
        [found] = distributions(name="actorkit", path=[str(site)])
    else:
        found = distribution(requirement.name)
        for name in {file.parts[0] for file in found.files} - {"..", "__pycache__"}:
            if not (site / name).exists():
                (site / name).symlink_to(found.locate_file(name))
    for needed in map(Requirement, found.requires or []):
        if needed.marker is None or any(needed.marker.evaluate({"extra": each}) for each in ("", *requirement.extras)):
            _link(needed, site)
