"""Turns a value into a tree of bounded size for a page. No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, TypeAlias

from actorkit._util.terminal import printable_json
from actorkit.persistence.history import plain
from actorkit.queries.fields import members

__all__ = ["Node", "Path", "brief", "excerpt_of", "path_text", "tree_of", "value_at"]

Path: TypeAlias = tuple[str | int, ...]

_TOP_CHILDREN_MAX: Final = 100
_CHILDREN_MAX: Final = 20
_NODES_MAX: Final = 600
_EXCERPT_NODES_MAX: Final = 40
_DEPTH_MAX: Final = 8
_TEXT_MAX_CHARS: Final = 500
_TOP_TEXT_MAX_CHARS: Final = 100_000
_SEALED: Final = re.compile(r"<sealed [0-9a-f]{8}>")
_PREVIEW_MAX_CHARS: Final = 70
_OPEN_MAX_CHILDREN: Final = 6


@dataclass
class Node:
    """A value in a tree."""

    key: str | int
    kind: str
    """``map``, ``list``, ``text``, ``number``, ``literal`` or ``sealed``."""
    text: str
    children: list[Node] = field(default_factory=list["Node"])
    hidden: int = 0
    """The number of children, or of characters, that are left out."""
    more: str = ""
    """The URL that shows them."""
    preview: str = ""
    """A small collection on one line, for when it is closed."""
    is_changed: bool = False
    is_open: bool = False


def tree_of(
    value: Any, changed: Iterable[Path] = (), *, link: Callable[[Path, int], str] | None = None, offset: int = 0
) -> Node:
    """``changed`` paths are marked and always included. ``link`` makes the URL for a path and an offset in it."""
    return _Builder(link).node(value, (), list(changed), offset, _NODES_MAX)


def excerpt_of(value: Any) -> Node:
    """A small tree, for the many values in a timeline."""
    return _Builder(None).node(value, (), [], 0, _EXCERPT_NODES_MAX)


def value_at(value: Any, path: Sequence[str | int]) -> Any:
    """The part of a value at a path. Raises ``LookupError``."""
    for part in path:
        found = _children(members(value), [part])
        if not found:
            raise LookupError(part)
        value = found[part]
    return value


def brief(value: Any, limit: int = 120) -> str:
    """A plain value as JSON on one line, shortened."""
    if isinstance(value, str) and _SEALED.fullmatch(value):
        return value
    text = repr(value) if isinstance(value, float) else printable_json(value)
    return text if len(text) <= limit else f"{text[:limit]}…"


def path_text(path: Path) -> str:
    """Such as ``rooms["12"].guests[0]``."""
    parts = (f".{part}" if isinstance(part, str) and part.isidentifier() else f"[{brief(part)}]" for part in path)
    return "".join(parts).removeprefix(".")


class _Builder:
    def __init__(self, link: Callable[[Path, int], str] | None) -> None:
        self._link = link

    def node(self, value: Any, path: Path, changed: list[Path], offset: int, budget: int) -> Node:
        """``changed`` is relative to this node, and ``budget`` is the number of descendants that it may have."""
        key, inside = path[-1] if path else "", members(value)
        if inside is None:
            return self._leaf(plain(value), path, bool(changed))
        size, is_map = len(inside), isinstance(inside, dict)
        nouns = (
            ("entry", "entries") if isinstance(value, dict) else ("field", "fields") if is_map else ("item", "items")
        )
        count = f"{size:,} {nouns[size != 1]}" if size else "empty"
        node = Node(key, "map" if is_map else "list", count, is_changed=bool(changed))
        most = 0 if len(path) >= _DEPTH_MAX else min(_CHILDREN_MAX if path else _TOP_CHILDREN_MAX, budget)
        pairs = inside.items() if isinstance(inside, dict) else enumerate(inside)
        shown = {_key(name, inside): child for name, child in islice(pairs, offset, offset + most)}
        end = offset + len(shown)
        if len(path) < _DEPTH_MAX:
            # A changed entry of a large collection comes first, since it may be far beyond the first page.
            shown = _children(inside, [each[0] for each in changed if each and each[0] not in shown]) | shown
        nested = sum(not isinstance(child, str | int | float | None) for child in shown.values())
        share = max(budget - len(shown), 0) // max(nested, 1)
        for name, child in shown.items():
            below = [each[1:] for each in changed if each and each[0] == name]
            node.children.append(self.node(child, (*path, name), below, 0, max(share, _CHILDREN_MAX * bool(below))))
        node.hidden = max(size - end, 0)
        if not node.hidden and 0 < size <= _OPEN_MAX_CHILDREN and not any(each.children for each in node.children):
            parts = (f"{each.key}: {each.text}" if is_map else each.text for each in node.children)
            preview = ("{%s}" if is_map else "[%s]") % ", ".join(parts)
            node.preview = preview if len(preview) <= _PREVIEW_MAX_CHARS else ""
        if node.hidden and self._link is not None:
            node.more = self._link(path, 0 if path else end)
        node.is_open = bool(changed) or (len(path) <= 1 and size <= _OPEN_MAX_CHILDREN)
        return node

    def _leaf(self, value: Any, path: Path, is_changed: bool) -> Node:
        key = path[-1] if path else ""
        if not isinstance(value, str):
            kind = "literal" if value is None or isinstance(value, bool) else "number"
            return Node(key, kind, brief(value), is_changed=is_changed)
        if _SEALED.fullmatch(value):
            return Node(key, "sealed", value, is_changed=is_changed)
        most = _TEXT_MAX_CHARS if path or self._link is None else _TOP_TEXT_MAX_CHARS
        node = Node(key, "text", printable_json(value[:most]), hidden=max(len(value) - most, 0), is_changed=is_changed)
        if node.hidden and path and self._link is not None:
            node.more = self._link(path, 0)
        return node


def _key(key: Any, container: object) -> str | int:
    """A list index, or a map's key as a plain state has it."""
    shown: str | int = key if type(key) is str or isinstance(container, list) else next(iter(plain({key: None})))
    return shown


def _children(container: dict[Any, Any] | list[Any] | None, keys: Sequence[str | int]) -> dict[str | int, Any]:
    if not container or not keys:
        return {}
    if isinstance(container, list):
        return {key: container[key] for key in keys if isinstance(key, int) and 0 <= key < len(container)}
    if type(next(iter(container))) is not str:
        container = {_key(key, container): child for key, child in container.items()}
    return {key: container[key] for key in keys if key in container}
