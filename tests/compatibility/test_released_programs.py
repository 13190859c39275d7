"""The programs in the manual of the previous release run unchanged, apart from the changelog's upgrade steps."""

import re

import pytest
from click.testing import CliRunner

import actorkit
from actorkit.cli.main import main
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.docs.pages import DOCS, RUN, follow, shell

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


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_sink_of_the_previous_manual_keeps_its_position_when_it_gets_its_name(tmp_path):
    release = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")
    page = (release / "docs/how-to/publish-events.md").read_text(encoding="utf-8")
    program = re.search(r"^# bills\.py\n.*?(?=^```)", page, re.MULTILINE | re.DOTALL)[0]
    (tmp_path / "before.py").write_text(program)
    (tmp_path / "no_sink.py").write_text(re.sub(r".*\bsinks\b.*\n", "", program))
    (tmp_path / "after.py").write_text(upgraded(program))
    assert shell(f"export PYTHONPATH={release}; python before.py; python no_sink.py", tmp_path) == "Bill/b-1/1 30\n"
    assert shell("python after.py", tmp_path) == "Bill/b-1/2 30\nBill/b-1/3 30\n"


def test_the_version_is_shown():
    assert CliRunner().invoke(main, ["--version"]).output.split()[:2] == ["actorkit", actorkit.__version__]
