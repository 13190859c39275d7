"""Prints the lowest version that pyproject.toml allows for each dependency that users install."""

from __future__ import annotations

import tomllib
from pathlib import Path

from packaging.requirements import Requirement


def lowest() -> list[str]:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    optional = project["optional-dependencies"]
    extras = [line for extra in optional.keys() - {"dev", "test", "test-fast"} for line in optional[extra]]
    pins = set()
    for requirement in map(Requirement, [*project["dependencies"], *extras]):
        if requirement.name == project["name"]:  # one extra that includes another
            continue
        bounds = [each.version for each in requirement.specifier if each.operator == ">="]
        if not bounds:
            raise SystemExit(f"{requirement.name} has no lower bound. Add one (>=) in pyproject.toml.")
        pins.add(f"{requirement.name}=={bounds[0]}")
    return sorted(pins)


if __name__ == "__main__":
    print("\n".join(lowest()))
