"""Prints pip constraints for ``make test-newest`` and ``make test-lowest``.

``newest`` constrains nothing. ``lowest`` pins each dependency that users install to its lower bound in pyproject.toml.
Development tools are not pinned.
"""

from __future__ import annotations

import argparse
import tomllib
from pathlib import Path

from packaging.requirements import Requirement


def lowest() -> list[str]:
    project = tomllib.loads((Path(__file__).parent.parent / "pyproject.toml").read_text())["project"]
    extras = [line for extra, lines in project["optional-dependencies"].items() if extra != "dev" for line in lines]
    pins = set()
    for requirement in map(Requirement, [*project["dependencies"], *extras]):
        bounds = [each.version for each in requirement.specifier if each.operator == ">="]
        if not bounds:
            raise SystemExit(f"{requirement.name} has no lower bound. Add one (>=) in pyproject.toml.")
        pins.add(f"{requirement.name}=={bounds[0]}")
    return sorted(pins)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("versions", choices=["newest", "lowest"])
    if parser.parse_args().versions == "lowest":
        print("\n".join(lowest()))
