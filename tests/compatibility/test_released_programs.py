"""The programs in the manual of the previous release run unchanged."""

import re

import pytest
from click.testing import CliRunner

import actorkit
from actorkit.cli.main import main
from tests.compatibility.history import unpack_release, with_previous
from tests.docs.pages import DOCS, RUN, follow

pytestmark = pytest.mark.thorough

MANUALS = ("0.9.0",)


def code_of(page):
    return re.findall(r"^```(?:python|sh|text)\n.*?^```$", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)


@pytest.mark.slow
@pytest.mark.cpu_max_s(60)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", with_previous(*MANUALS))
def test_a_reader_can_follow_the_manual_of_a_release(tmp_path, release):
    manual, *later = [unpack_release(each, tmp_path / each) / "docs" for each in MANUALS[MANUALS.index(release) :]]
    pages = [page for page in sorted(manual.rglob("*.md")) if f"\n{RUN}\n" in page.read_text(encoding="utf-8")]
    assert len(pages) > 20
    for page in pages:
        # Other tests follow the later and the present pages, which may still have all of that code.
        successors = [docs / page.relative_to(manual) for docs in (*later, DOCS)]
        if not any(each.exists() and {*code_of(page)} <= {*code_of(each)} for each in successors):
            (directory := tmp_path / "-".join(page.relative_to(manual).parts)).mkdir()
            follow(page.read_text(encoding="utf-8"), directory)


def test_the_version_is_shown():
    assert CliRunner().invoke(main, ["--version"]).output.split()[:2] == ["actorkit", actorkit.__version__]
