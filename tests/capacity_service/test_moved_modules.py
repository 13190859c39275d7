"""The module paths of 0.4.0 still work."""

from importlib import import_module

import pytest

from examples.capacity_service._moved import MOVED


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_an_old_path_gives_the_same_objects_and_warns(old, new):
    before = import_module(f"examples.capacity_service.{old}")
    now = import_module(f"examples.capacity_service.{new}")
    own = [name for name, value in vars(now).items() if getattr(value, "__module__", None) == now.__name__]
    public = [name for name in own if not name.startswith("_")]
    assert public
    for name in public:
        with pytest.warns(DeprecationWarning, match=f"use {now.__name__}.{name}"):
            assert getattr(before, name) is getattr(now, name)
    assert not hasattr(before, "no_such_name")


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_an_old_path_exports_the_same_names(old, new):
    before = {}
    now = {}
    with pytest.warns(DeprecationWarning, match="0.5.0"):
        exec(f"from examples.capacity_service.{old} import *", before)
    exec(f"from examples.capacity_service.{new} import *", now)
    del before["__warningregistry__"]
    assert before == now
