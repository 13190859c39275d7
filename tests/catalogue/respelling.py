"""Rewrites a program in today's Python, without changing what it computes.

Imports become lazy, and a dict that never changes in place becomes a ``frozendict``. Annotations move into ``type``
aliases, those of handlers to the end of the module. An entity gets its types through a generic base class.
"""

import ast
from collections import Counter
from pathlib import Path

_HANDLERS = {"command", "query", "published"}
_READING = {"get", "items", "keys", "values"}
_BASES = {
    "PersistentActor": "class GenericBase[S, E](PersistentActor[S, E]): ...",
    "StateActor": "class GenericBase[S](StateActor[S]): ...",
}


def respell_folder(source: Path, target: Path) -> Counter[str]:
    """Write each module below ``source`` to ``target``, and copy the other files. Count the changes by kind."""
    changes = Counter[str]()
    for file in source.rglob("*"):
        if file.is_file() and "__pycache__" not in file.parts:
            written = target / file.relative_to(source)
            written.parent.mkdir(parents=True, exist_ok=True)
            text = file.read_text()
            if file.suffix == ".py":
                text = _Respelling(text, changes).text()
            written.write_text(text)
    return changes


def _statement(text: str) -> ast.stmt:
    return ast.parse(text).body[0]


def _frozen(value: ast.expr) -> ast.expr:
    return ast.Call(ast.Name("frozendict"), [value], [])


class _Respelling:
    def __init__(self, text: str, changes: Counter[str]) -> None:
        self._module = ast.parse(text)
        self._changes = changes
        self._parents = {child: node for node in ast.walk(self._module) for child in ast.iter_child_nodes(node)}
        self._first: list[ast.stmt] = []
        self._last: list[ast.stmt] = []

    def text(self) -> str:
        body: list[ast.stmt] = []
        for node in self._module.body:
            match node:
                case ast.ImportFrom("__future__"):
                    continue
                case ast.Import() | ast.ImportFrom():
                    self._make_lazy(node)
                case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                    self._freeze_constant(node, name)
                case ast.ClassDef(type_params=[]):
                    body += self._generic_bases(node)
                    for member in node.body:
                        self._respell_member(node, member)
            body.append(node)
        return ast.unparse(ast.fix_missing_locations(ast.Module([*self._first, *body, *self._last])))

    def _make_lazy(self, node: ast.Import | ast.ImportFrom) -> None:
        """An import whose name is never used is there for its effects."""
        used = {each.id for each in self._parents if isinstance(each, ast.Name)}
        if all((alias.asname or alias.name).partition(".")[0] in used for alias in node.names):
            node.is_lazy = True
            self._changes["lazy import"] += 1

    def _freeze_constant(self, node: ast.Assign | ast.AnnAssign, name: str) -> None:
        uses = [each for each in self._parents if isinstance(each, ast.Name) and each.id == name]
        match node.value:
            case ast.Call(ast.Name("MappingProxyType"), [inner]):
                node.value = _frozen(inner)
            case ast.Dict([_, *_]) | ast.DictComp() if all(map(self._only_reads, uses)):
                node.value = _frozen(node.value)
            case _:
                return
        self._changes["frozendict constant"] += 1

    def _only_reads(self, use: ast.AST) -> bool:
        match self._parents[use]:
            case ast.Subscript(ctx=context):
                return isinstance(context, ast.Load)
            case ast.Attribute(attr=method):
                return method in _READING
            case parent:
                return not isinstance(parent, ast.AugAssign)

    def _generic_bases(self, cls: ast.ClassDef) -> list[ast.stmt]:
        match cls.bases:
            case [*_, ast.Subscript(ast.Name(name) as base, given) as subscript] if name in _BASES:
                base.id = "GenericBase"
                arguments = given.elts if isinstance(given, ast.Tuple) else [given]
                subscript.slice = ast.Tuple([self._alias(each, self._first) for each in arguments])
                self._changes["generic base"] += 1
                return [_statement(_BASES[name])]
        return []

    def _respell_member(self, cls: ast.ClassDef, member: ast.stmt) -> None:
        if isinstance(member, ast.AnnAssign) and "ClassVar" not in ast.unparse(member.annotation):
            if "State" in map(ast.unparse, cls.bases):
                self._freeze_field(member)
            member.annotation = self._alias(member.annotation, self._first)
        elif isinstance(member, ast.FunctionDef) and _HANDLERS.intersection(map(ast.unparse, member.decorator_list)):
            for parameter in member.args.args[1:]:
                parameter.annotation = self._alias(parameter.annotation, self._last)
            member.returns = self._alias(member.returns, self._last)

    def _freeze_field(self, field: ast.AnnAssign) -> None:
        """Freeze a dict that begins empty, if each change of it is an assignment to one key."""
        if not ast.unparse(field.annotation).startswith("dict["):
            return
        uses = [each for each in self._parents if isinstance(each, ast.Attribute) and each.attr == field.target.id]
        changed = [self._parents[each] for each in uses if not self._only_reads(each)]
        writes = [self._parents[each] if isinstance(each, ast.Subscript) else None for each in changed]
        is_empty = ast.unparse(field.value) == "field(default_factory=dict)"
        if not is_empty or not all(isinstance(each, ast.Assign | ast.AugAssign) for each in writes):
            return
        for write in writes:
            target = write.target if isinstance(write, ast.AugAssign) else write.targets[0]
            value = ast.BinOp(target, write.op, write.value) if isinstance(write, ast.AugAssign) else write.value
            merge = ast.AugAssign(target.value, ast.BitOr(), ast.Dict([target.slice], [value]))
            for _, block in ast.iter_fields(self._parents[write]):
                if isinstance(block, list) and write in block:
                    block[block.index(write)] = merge
        field.annotation.value.id = "frozendict"
        field.value = _frozen(ast.Dict())
        self._changes["frozendict field"] += 1

    def _alias(self, annotation: ast.expr, place: list[ast.stmt]) -> ast.expr:
        text = ast.unparse(annotation)
        if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
            text = annotation.value
        name = f"Alias{len(self._first) + len(self._last)}"
        place.append(_statement(f"type {name} = {text}"))
        self._changes["alias"] += 1
        return ast.Name(name)
