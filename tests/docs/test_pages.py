"""The pages of the manual work as written."""

import re

import pytest

from tests.docs.pages import DOCS, PROJECT, RUN, follow, shell, text_of

pytestmark = pytest.mark.thorough

PAGES = sorted(str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md"))


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in PAGES if f"\n{RUN}\n" in text_of(page)])
def test_a_reader_can_follow_the_page(page, tmp_path):
    follow(text_of(page), tmp_path)


@pytest.mark.parametrize(
    ("command", "output"),
    [("exit 3", ""), ("echo one", "two\n"), ("echo one; echo two", "two\none\n"), ("echo one two", "one\n")],
)
def test_a_page_that_is_wrong_fails(command, output, tmp_path):
    with pytest.raises(AssertionError):
        follow(f"{RUN}\n```sh\n{command}\n```\n\n```text\n{output}```\n", tmp_path)


@pytest.mark.slow
def test_a_placeholder_fails_the_build(tmp_path):
    (tmp_path / "conf.py").write_text('extensions = ["myst_parser", "docs._ext"]\n')
    (tmp_path / "index.md").write_text("# A guide\n\n%%app.py, continued\n")
    with pytest.raises(AssertionError, match=r"index\.md:.*app\.py, continued"):
        shell("python -m sphinx --quiet --fail-on-warning --builder dummy . site", tmp_path)


def test_every_link_to_a_file_leads_somewhere():
    pages = [
        *PROJECT.glob("*.md"),
        *(path for name in ("actorkit", "bench", "docs", "examples") for path in (PROJECT / name).rglob("*.md")),
    ]
    links = [(page, target) for page in pages for target in re.findall(r"\]\((?!\w+:)([^)#\s]+)", prose_of(page))]
    assert links
    assert [(page.name, target) for page, target in links if not (page.parent / target).exists()] == []


def prose_of(page):
    return re.sub(r"^```.*?^```$|`[^`\n]*`", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def test_the_first_pages_can_be_followed_in_one_directory():
    path = re.findall(r"^\d\. \[.*?\]\((.*?)\)", text_of("index.md"), re.MULTILINE)
    assert len(path) == 5
    texts = [(PROJECT / "README.md").read_text(), *map(text_of, path)]
    files = [name for text in texts for name in set(re.findall(r"(?:sqlite:///|\n# )(\w+\.(?:db|py))", text))]
    assert sorted(files) == sorted(set(files))


GUIDES = [page for page in PAGES if page.startswith("how-to/") and page != "how-to/index.md"]


def flaws_of(guide):
    """How a guide's text departs from the form that docs/contributing/manual.md describes."""
    prose = re.sub(r"^```.*?^```$", "", guide, flags=re.MULTILINE | re.DOTALL)
    caveats = "".join(re.findall(r"^## Caveats\n(.*?)(?=^## |\Z)", prose, re.MULTILINE | re.DOTALL))
    last_paragraph = prose.rstrip().rpartition("\n\n")[2]
    flaws = []
    if len(re.findall(r"^ *(?:[-*]|\d+\.) ", caveats, re.MULTILINE)) > 5:
        flaws.append("more than five caveats")
    if "](../reference/" not in last_paragraph:
        flaws.append("no link to the reference at its end")
    return flaws


def test_every_guide_has_at_most_five_caveats_and_ends_with_a_link_to_the_reference():
    assert GUIDES
    assert [(guide, flaw) for guide in GUIDES for flaw in flaws_of(text_of(guide))] == []


def test_a_guide_in_another_form_fails():
    five_caveats = "# A task\n\n- A step.\n\n## Caveats\n\n" + "- A caveat.\n" * 5
    link = "\nSee [the reference](../reference/errors.md).\n"
    assert flaws_of(five_caveats + link) == []
    assert flaws_of(five_caveats + "- Another.\n" + link) == ["more than five caveats"]
    assert flaws_of(five_caveats + link + "\nMore text.\n") == ["no link to the reference at its end"]


@pytest.mark.parametrize("folder", ["tutorials", "how-to", "explanation"])
def test_every_page_is_on_the_index_of_its_folder(folder):
    listed = set(re.findall(r"\]\(([\w.-]+\.md)\)", text_of(f"{folder}/index.md")))
    assert listed == {page.name for page in (DOCS / folder).glob("*.md")} - {"index.md"}
