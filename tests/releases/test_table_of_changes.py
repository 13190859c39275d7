"""Each row of the manual's table of changes has a test."""

import tomllib
from pathlib import Path

from tests.releases.catalogue import CHANGES

TESTS = Path(__file__).parents[1]


def test_each_row_names_tests_that_exist():
    page = (TESTS.parent / "docs/how-to/deploy-without-downtime.md").read_text()
    table = page.partition("| what | change |")[2].partition("\n\n")[0]
    rows = [": ".join(line.removeprefix("| ").split(" | ")[:2]) for line in table.splitlines()[2:]]
    listed = tomllib.loads((TESTS / "releases/table_of_changes.toml").read_text())
    assert rows == list(listed)
    for names in listed.values():
        assert names
        for name in set(names) - CHANGES.keys():
            file, function = name.split("::")
            assert f"def {function}(" in (TESTS / file).read_text(), name
