"""The locked versions accept every Python that ``pyproject.toml`` allows, from its first patch release on."""

import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

pytestmark = pytest.mark.thorough

PROJECT = Path(__file__).parents[2]


def test_no_locked_version_refuses_a_supported_python():
    classifiers = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["classifiers"]
    minors = [each.rpartition(" ")[2] for each in classifiers if ":: Python :: 3." in each]
    pythons = [f"{minor}.{patch}" for minor in minors for patch in range(20)]
    pins = [line.partition(";")[0].partition("==") for line in (PROJECT / "requirements.lock").read_text().splitlines()]
    locked = {(canonicalize_name(name), version) for name, _, version in pins}
    installed = [each for each in metadata.distributions() if (canonicalize_name(each.name), each.version) in locked]
    assert installed
    for each in installed:
        accepted = SpecifierSet(each.metadata.get("Requires-Python", ""))
        refused = [python for python in pythons if python not in accepted]
        assert not refused, f"{each.name} {each.version} needs Python {accepted}. Bound its version in pyproject.toml."
