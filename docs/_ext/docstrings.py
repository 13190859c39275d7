"""Converts a docstring, which is reStructuredText with ``Args:`` and other sections, to Markdown."""

import re
import textwrap
from collections.abc import Iterator

from docs._ext.library import prose

_SECTION = re.compile(r"(Args|Attributes|Returns|Yields|Raises):")
_ITEM = re.compile(r"(?:[-*]|\d+\.) ")


def _blocks(text: str) -> Iterator[tuple[str, str]]:
    """Yield each paragraph with the indented block that belongs to it."""
    lines = text.splitlines()
    while lines:
        head = [lines.pop(0)]
        is_section = _SECTION.fullmatch(head[0])
        while head[0] and lines and lines[0] and not is_section:
            head.append(lines.pop(0))
        body = []
        if is_section or head[-1].endswith("::"):
            while lines and (not lines[0] or lines[0].startswith(" ")):
                body.append(lines.pop(0))
        if head[0]:
            yield "\n".join(head), textwrap.dedent("\n".join(body)).strip("\n")


def _section(title: str, body: str) -> str:
    if title in ("Returns", "Yields"):
        return f"**{title}:** {prose(body)}"
    items = (each.partition(":") for each in re.split(r"\n(?=\S)", body))
    prefix = "Raises " if title == "Raises" else ""
    return "\n".join(f"- {prefix}`{name.strip('`')}`: {prose(text)}" for name, _, text in items)


def split_attributes(docstring: str) -> tuple[str, dict[str, str]]:
    """Return a class's docstring without its last section, ``Attributes:``, and that section's texts by name."""
    text, _, section = docstring.partition("\n\nAttributes:\n")
    items = (each.partition(":") for each in re.split(r"\n(?=\S)", textwrap.dedent(section)) if each)
    return text, {name: " ".join(meaning.split()) for name, _, meaning in items}


def _paragraph(text: str) -> str:
    lines = []
    for part in re.split(rf"\n(?={_ITEM.pattern})", text):
        item = _ITEM.match(part)
        marker = item[0] if item else ""
        lines.append(marker + prose(part.removeprefix(marker)))
    return "\n".join(lines)


def markdown(docstring: str) -> str:
    parts = []
    for head, body in _blocks(docstring):
        section = _SECTION.fullmatch(head)
        if section:
            parts.append(_section(section[1], body))
        elif head.endswith("::"):
            if head != "::":
                parts.append(_paragraph(head.removesuffix(":")))
            parts.append(f"```py\n{body}\n```")
        else:
            parts.append(_paragraph(head))
    return "\n\n".join(parts)
