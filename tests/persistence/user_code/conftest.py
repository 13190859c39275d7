import importlib.util
import sys
from itertools import count

import pytest

from tests.support.entity_classes import GENERATED


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports a text as a module. Each text gets a file of its own, unless it has no source."""
    numbers = count()

    def load(name, text, *, has_source=True):
        path = tmp_path / f"{next(numbers)}.py"
        module = importlib.util.module_from_spec(importlib.util.spec_from_file_location(name, path))
        GENERATED.add(name)
        monkeypatch.setitem(sys.modules, name, module)
        if has_source:
            path.write_text(text)
        exec(compile(text, path, "exec", dont_inherit=True), vars(module))
        return module

    return load
