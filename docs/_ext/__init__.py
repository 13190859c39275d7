"""Generates documentation from the code. ``reference`` writes the committed pages, and this Sphinx extension the rest.

A page marks the place with a comment, which plain Markdown viewers hide: ``<!-- generated: faults -->``, or
``<!-- include: ../CHANGELOG.md -->`` for a page that is kept outside docs/.
"""

import re
from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util import logging

from docs._ext import links, verification

_GENERATORS = {
    "faults": verification.faults_markdown,
    "guarantees": verification.guarantees_markdown,
}
_GENERATED = re.compile(r"^<!-- generated: (\w+) -->$", re.MULTILINE)


def _contents(index: str, folder: Path) -> str:
    """The sidebar lists a folder's pages in the order of the links on its index page, and then all its other pages."""
    linked = dict.fromkeys(re.findall(r"\]\(([\w-]+)\.md\)", index))
    others = sorted({page.stem for page in folder.glob("*.md")} - {"index", *linked})
    return "\n".join(["", "```{toctree}", ":hidden:", "", *linked, *others, "```", ""])


def _read(app: Sphinx, name: str, source: list[str]) -> None:
    page = Path(app.env.doc2path(name))
    if page.suffix == ".md":
        text = links.for_the_site(source[0], page, Path(app.srcdir))
        if name.endswith("/index"):
            text += _contents(text, page.parent)
        if name == "reference/api":
            text += "\n```{toctree}\n:hidden:\n:glob:\n\napi/*\n```\n"
        source[0] = _GENERATED.sub(lambda found: _GENERATORS[found[1]](), text)


def _always_outdated(app: Sphinx, env: BuildEnvironment, *_: set[str]) -> list[str]:
    """Sphinx cannot tell when the code behind a generated page, or an included file, has changed."""
    texts = {name: Path(env.doc2path(name)).read_text(encoding="utf-8") for name in env.found_docs}
    generated = [name for name, text in texts.items() if _GENERATED.search(text) or links.INCLUDE.search(text)]
    return generated + [name for name in texts if name.endswith("/index")]


def _report_hidden_lines(app: Sphinx, document: nodes.document) -> None:
    """MyST takes a line that begins with ``%`` for a comment, so the site would hide a forgotten placeholder."""
    for comment in document.findall(nodes.comment):
        logging.getLogger(__name__).warning(
            "The site hides %r, because its line begins with %%. Replace the placeholder, or write <!-- a comment -->.",
            comment.astext(),
            location=app.env.docname,
        )


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("source-read", _read)
    app.connect("doctree-read", _report_hidden_lines)
    app.connect("env-get-outdated", _always_outdated)
    return {"parallel_read_safe": True}
