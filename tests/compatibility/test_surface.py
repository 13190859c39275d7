"""The surface check notices removals, and the examples use only what is public."""

import importlib
import json
import re

import click
import pytest

import actorkit
from tests.compatibility import inventory, surface

pytestmark = pytest.mark.thorough


def described(value):
    return dict(inventory.describe("name actorkit:f", value))


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (lambda a, b=1, *, c=2, d=3: None, []),
        (lambda a, b=1: None, ["the parameter c is gone"]),
        (lambda a, b=1, **options: None, ["the parameter c is gone"]),
        (lambda a, b, *, c=2: None, ["the parameter b is now required"]),
        (lambda a, *, b=1, c=2: None, ["the parameter b has moved"]),
        (lambda a, /, b=1, *, c=2: None, ["the parameter a is no longer a keyword"]),
        (lambda a, b=1, *, c=2, d: None, ["the new parameter d is required"]),
        (3, ["has changed from function to value"]),
    ],
)
def test_incompatible_signatures_are_noticed(new, expected):
    old = described(lambda a, b=1, *, c=2: None)
    assert surface.breaks(old, described(new)) == [f"name actorkit:f: {what}" for what in expected]


def test_a_removed_name_and_a_removed_method_are_noticed(monkeypatch):
    wanted = [("actorkit", "ActorSystem"), ("actorkit", "State")]
    old = dict(inventory.names(wanted))
    monkeypatch.delattr(actorkit, "State")
    monkeypatch.delattr(actorkit.ActorSystem, "state_at")
    assert surface.breaks(old, dict(inventory.names(wanted))) == [
        "name actorkit:ActorSystem.state_at: is gone",
        "name actorkit:State: is gone",
    ]


def test_a_name_a_method_and_a_constructor_that_leave_the_reference_are_noticed(monkeypatch):
    wanted = [("actorkit", "ActorSystem"), ("actorkit", "Vault")]
    old = json.loads(surface.record_text(dict(inventory.names(wanted))))
    monkeypatch.setattr(actorkit, "__all__", ["ActorSystem"])
    monkeypatch.setattr(actorkit.ActorSystem.__init__, "__doc__", "Internal.")
    new = dict(inventory.names(wanted))
    new["name actorkit:ActorSystem.state_at"]["internal"] = True
    assert surface.breaks(old, new) == [
        "name actorkit:ActorSystem: has no public constructor",
        "name actorkit:ActorSystem.state_at: is no longer public",
        "name actorkit:Vault: is no longer public",
    ]


def test_a_property_that_returns_a_callable_is_compared_like_a_method():
    signal = dict(inventory.names([("actorkit", "RunReference")]))["name actorkit:RunReference.signal"]

    async def as_method(self, signal, *, about=None, start=None):
        pass

    method = described(as_method)["name actorkit:f"]
    assert list(surface.entry_breaks(method, signal)) == []
    method["parameters"].append(["urgent", "keyword_only", "optional"])
    assert list(surface.entry_breaks(method, signal)) == ["the parameter urgent is gone"]


def test_a_removed_flag_and_a_new_required_option_are_noticed():
    old = dict(inventory.commands("x", click.Command("x", params=[click.Option(["--a"])])))
    new = dict(inventory.commands("x", click.Command("x", params=[click.Option(["--b"], required=True)])))
    assert surface.breaks(old, new) == ["cli x: --b is now required", "cli x --a: is gone"]


@pytest.mark.parametrize(
    "path",
    [
        "route operations GET /metrics",
        "metric operations actorkit_entities",
        "setting SystemSettings.cluster.lease_s",
        "environment ACTORKIT_OPERATIONS",
        "pytest --sim-seed",
        "object context.new_id",
    ],
)
def test_the_check_fails_when_a_recorded_entry_disappears(path, capsys):
    released = surface.released()
    assert surface.check(released, released, {}) == 0
    assert surface.check(released, {key: value for key, value in released.items() if key != path}, {}) == 1
    assert f"{path}: is gone" in capsys.readouterr().out


def test_an_intended_break_needs_its_line_in_the_changelog_and_must_be_a_break():
    found = ["pytest --a: is gone"]
    intended = {"`--a` is gone": ["pytest --a: .*"]}
    assert surface.problems(found, intended, "- `--a` is gone. Use `--b`.") == []
    (unexplained,) = surface.problems(found, intended, "- `--b` is new.")
    assert "changelog" in unexplained
    (stale,) = surface.problems([], intended, "- `--a` is gone. Use `--b`.")
    assert "is not broken" in stale


class Base:
    limit: int = 1
    """A class variable. Internal."""

    def __init__(self):
        self.cache = {}
        """An attribute. Internal."""
        self.name = ""
        """Internal errors mention this name."""

    def tick(self):
        """Internal: a method."""

    def close(self):
        """A method. For actorkit's own use."""

    @property
    def left_s(self):
        """A property. Internal."""


class Derived(Base):
    def tick(self):
        pass

    def close(self):
        """This override is public."""


def test_a_record_leaves_out_internal_members(monkeypatch):
    monkeypatch.setattr(inventory, "_is_ours", lambda value: value in (Base, Derived))
    base = json.loads(surface.record_text(described(Base)))
    derived = json.loads(surface.record_text(described(Derived)))
    assert list(base) == ["name actorkit:f", "name actorkit:f.name"]
    assert list(derived) == ["name actorkit:f", "name actorkit:f.name", "name actorkit:f.close"]


def test_the_examples_import_only_public_names():
    public = {(module, name) for module in inventory.PUBLIC_MODULES for name in importlib.import_module(module).__all__}
    public |= {tuple(module.rsplit(".", 1)) for module in inventory.PUBLIC_MODULES}
    texts = [file.read_text() for file in surface.PROJECT.glob("examples/**/*.py")]
    imported = {each for text in texts for each in inventory.imports_in(text)}
    assert ("actorkit", "ActorSystem") in imported
    assert imported - public == set()
    assert not [text for text in texts if re.search(r"^\s*import actorkit\.", text, re.MULTILINE)]
