"""Makes links that leave docs/ work on the site as they do in the repository."""

import functools
import os
import re
from pathlib import Path

INCLUDE = re.compile(r"^<!-- include: (\S+) -->$", re.MULTILINE)
_LINK = re.compile(r"\[((?:[^\[\]]|\[[^\]]*\])*)\]\((?!\w+:)([^)#\s]+)(#[^)\s]*)?\)")
_CODE = re.compile(r"(^```.*?^```$)", re.MULTILINE | re.DOTALL)


@functools.cache
def _included(docs: Path) -> dict[Path, Path]:
    """Maps each included file to the page that shows it."""
    found = ((page, INCLUDE.search(page.read_text(encoding="utf-8"))) for page in docs.rglob("*.md"))
    return {(page.parent / include[1]).resolve(): page for page, include in found if include}


def for_the_site(text: str, page: Path, docs: Path) -> str:
    """Returns the page's text, or that of the file that it includes, with links that Sphinx can resolve.

    A link to a source file becomes a download. A link to a directory, or to Markdown that is not on the site, becomes
    plain text. A link to a missing file stays, so that Sphinx reports it.
    """
    origin = page
    if include := INCLUDE.search(text):
        origin = (page.parent / include[1]).resolve()
        text = origin.read_text(encoding="utf-8")

    def rewrite(link: re.Match[str]) -> str:
        target = (origin.parent / link[2]).resolve()
        target = _included(docs).get(target, target)
        if target.is_dir() or (target.suffix == ".md" and target.exists() and not target.is_relative_to(docs)):
            return link[1]
        return f"[{link[1]}]({os.path.relpath(target, page.parent)}{link[3] or ''})"

    return "".join(part if part.startswith("```") else _LINK.sub(rewrite, part) for part in _CODE.split(text))
