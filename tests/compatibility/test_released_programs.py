"""The programs in the manual of the previous release run unchanged, apart from the changelog's upgrade steps."""

import re

import pytest
from click.testing import CliRunner

import actorkit
from actorkit.cli.main import main
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.docs.pages import DOCS, RUN, follow

pytestmark = pytest.mark.thorough


def code_of(page):
    return re.findall(r"^```(?:python|sh|text)\n.*?^```$", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)


def upgraded(text):
    """A sink gets the lowercase name of its class."""
    sink = re.compile(r"^class (\w+)\((AtLeastOnce|KafkaSink)(?![^)]*name=)", re.MULTILINE)
    return sink.sub(lambda found: f'{found[0]}, name="{found[1].lower()}"', text)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_reader_can_follow_the_manual_of_the_previous_release(tmp_path):
    manual = unpack_release(PREVIOUS_RELEASE, tmp_path / "release") / "docs"
    pages = [page for page in sorted(manual.rglob("*.md")) if f"\n{RUN}\n" in page.read_text(encoding="utf-8")]
    assert len(pages) > 20
    for page in pages:
        # Other tests follow the present page, which may still have all of that code.
        present = DOCS / page.relative_to(manual)
        if not present.exists() or not {*code_of(page)} <= {*code_of(present)}:
            directory = tmp_path / "-".join(page.relative_to(manual).parts)
            directory.mkdir()
            follow(upgraded(page.read_text(encoding="utf-8")), directory)


def test_the_version_is_shown():
    assert CliRunner().invoke(main, ["--version"]).output.split()[:2] == ["actorkit", actorkit.__version__]
