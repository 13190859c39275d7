"""The API reference: one page for each public module, with the names in its ``__all__``."""

import ast
import dataclasses
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from types import ModuleType

import actorkit
from docs._ext import docstrings
from docs._ext.library import prose, summary, table
from docs._ext.source import Definition, Function, definitions, find
from tests.compatibility.inventory import PUBLIC_MODULES, is_internal

_LINE_MAX = 110
_OVERLOADS_MAX = 2
_WITHOUT_MEMBERS = (
    "AiohttpTransport",
    "NodeMetrics",
    "SystemClock",
    "MemoryJournal",
    "PostgresJournal",
    "SqliteJournal",
    "Store",
    "MemberCommand",
    "Override",
    "SchedulePlan",
)
"""Programs only pass these on or subclass them."""
_WITHOUT_BASES = ("PostgresJournal", "SqliteJournal", "Schedule", "Store")
"""Their base classes are internal."""
_ONLY_MEMBERS = {"Append": ("shard", "stream", "expected", "events", "key")}
"""A test selects the appends for a fault by these. Only a store reads the other fields."""
_RETURNED = (
    "You get these objects from the API and never import them. For example, `self.context` in a handler is an "
    "`EntityContext`, and `pool.reserve` is a `Method`."
)

_GROUPS = {
    "Entities and other actors": """
        PersistentActor State Event command query applies field added upcasts downcasts Deleted EventEnvelope Past
        StateActor ShardedActor Update Actor ActorRef atomically Transaction Reply context current_context
        Sealed Vault Erasure
    """,
    "Views": "published View by by_each by_range by_window Presence writes Writes",
    "Workflows": """
        workflow Workflow Run RunReference current_run in_workflow workflow_named Request Received compensation_reason
        step Retry step_key step_cancelled step_system progress last_progress publish Part
        dependency Dependency inject Override step_hook StepHook step_attempt StepAttempt
        Limit Rule Debounce Schedule Cron Workers Worker
    """,
    "Retries and many calls": "with_retries call_many CallOutcome RetryBudget",
    "Running a node": "ActorSystem run system_from_config Client Member tune_gc",
    "Settings": """
        SystemSettings PersistenceSettings ShardingSettings WorkflowSettings ClusterSettings ReadModelSettings
        ShardedSettings ActorSettings WriterSettings RemotingSettings WireSettings
        SqliteSettings PostgresSettings ArchiveSettings
    """,
    "Errors": """
        ActorkitError CallError Rejected IdempotencyKeyReused HandlerFailed ActorFailed Overloaded Unavailable
        OutcomeUnknown StepFailed HoldRun RunCancelled RunTerminated RunEnded Unanswered
    """,
}
"""The table at the top of the main page. Each group begins with the names that most programs need."""


def _modules() -> list[ModuleType]:
    return [importlib.import_module(name) for name in sorted(PUBLIC_MODULES)]


def markdown() -> str:
    rows = [(f"[`{each.__name__}`](api/{each.__name__}.md)", prose(summary(each))) for each in _modules()]
    rows.append(("[Returned objects](api/returned.md)", "Objects that you get from the API and never import."))
    return table(("Module", "Contents"), rows)


def _decorators(definition: Definition) -> list[str]:
    """Return the names of the decorators, without their modules and arguments."""
    texts = (definition.text(each) for each in getattr(definition.node, "decorator_list", ()))
    return [text.partition("(")[0].rpartition(".")[2] for text in texts]


def _parameter(function: Definition, argument: ast.arg, default: ast.expr | None, stars: str = "") -> str:
    text = stars + argument.arg
    if argument.annotation is not None:
        text += f": {function.text(argument.annotation)}"
    if default is not None:
        text += f" = {function.text(default)}"
    return text


def _parameters(function: Definition) -> list[str]:
    arguments = function.node.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    texts = []
    for argument, default in zip(positional, defaults, strict=True):
        if argument.arg not in ("self", "cls") or argument is not positional[0] or function.node.col_offset == 0:
            texts.append(_parameter(function, argument, default))
        if texts and arguments.posonlyargs[-1:] == [argument]:
            texts.append("/")
    if arguments.vararg is not None:
        texts.append(_parameter(function, arguments.vararg, None, "*"))
    elif arguments.kwonlyargs:
        texts.append("*")
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        texts.append(_parameter(function, argument, default))
    if arguments.kwarg is not None:
        texts.append(_parameter(function, arguments.kwarg, None, "**"))
    return texts


def _call(start: str, parameters: list[str], end: str, *, wraps: bool) -> str:
    line = f"{start}({', '.join(parameters)}){end}"
    if len(line) <= _LINE_MAX or not wraps:
        return line
    lines = ["   "]
    for parameter in parameters:
        if len(lines[-1]) + len(parameter) > _LINE_MAX and lines[-1].strip():
            lines.append("   ")
        lines[-1] += f" {parameter},"
    return "\n".join([f"{start}(", *lines, f"){end}"])


def _signature(name: str, definition: Definition, *, wraps: bool = False) -> str:
    node = definition.node
    if isinstance(node, ast.ClassDef):
        bases = [text for text in map(definition.text, node.bases) if not text.startswith(("_", "NumericSettings"))]
        start = f"class {name}"
        if node.type_params:
            start += f"[{', '.join(map(ast.unparse, node.type_params))}]"
        if bases and name not in _WITHOUT_BASES:
            return f"{start}({', '.join(bases)})"
        return start
    if not isinstance(node, Function):
        text = f"{name}: {definition.text(node.annotation)}" if isinstance(node, ast.AnnAssign) else name
        is_attribute = ast.unparse(getattr(node, "target", None) or node.targets[0]).startswith("self.")
        if node.value is None or is_attribute or len(definition.text(node.value)) > _LINE_MAX:
            return text
        return f"{text} = {definition.text(node.value)}"
    returns = "" if node.returns is None else definition.text(node.returns)
    if {"property", "cached_property"} & set(_decorators(definition)):
        return f"{name}: {returns}"
    start = f"async {name}" if isinstance(node, ast.AsyncFunctionDef) else name
    if {"classmethod", "staticmethod"} & set(_decorators(definition)):
        start = f"static {start}"
    for decorator, statement in (("asynccontextmanager", "async with"), ("contextmanager", "with")):
        if decorator in _decorators(definition):
            return _call(f"{statement} {name}", _parameters(definition), "", wraps=wraps)
    end = "" if returns in ("", "None") else f" -> {returns}"
    return _call(start, _parameters(definition), end, wraps=wraps)


def _shown(found: list[Definition]) -> list[Definition]:
    """Return a function's overloads, or its implementation if there are many. For a property, return the getter."""
    overloads = [each for each in found if "overload" in _decorators(each)]
    if len(overloads) > _OVERLOADS_MAX:
        return found[-1:]
    return overloads or found[:1]


def _doc(found: list[Definition]) -> str:
    return docstrings.markdown(next((each.doc for each in reversed(found) if each.doc), ""))


def _is_hidden(found: list[Definition]) -> bool:
    """Return True for a definition that its docstring marks as internal."""
    return any(is_internal(each.doc) for each in found)


def _bases(cls: Definition) -> Iterator[Definition]:
    for base in cls.node.bases:
        for found in find(cls.module, cls.text(base).partition("[")[0]):
            if isinstance(found.node, ast.ClassDef) and not found.node.name.startswith("NumericSettings"):
                yield found


def _members(cls: Definition, exported: set[ast.stmt]) -> dict[str, list[Definition]]:
    """Return the members of a class, with those of the base classes that have no entry of their own."""
    members: dict[str, list[Definition]] = {}
    for base in _bases(cls):
        if base.node not in exported and not base.node.name.startswith("_") and not _is_hidden([base]):
            members |= _members(base, exported)
    own = definitions(cls.module, cls.node.body)
    for constructor in own.get("__init__", ()):
        attributes = definitions(cls.module, constructor.node.body, "self")
        members |= {name: found for name, found in attributes.items() if found[0].doc}
    return members | own


def _member(name: str, found: list[Definition]) -> str:
    signatures = ", ".join(f"`{_signature(name, each)}`" for each in _shown(found))
    first, _, rest = _doc(found).partition("\n")
    line = f"- {signatures} — {first}" if first else f"- {signatures}"
    return f"{line}\n{textwrap.indent(rest, '  ')}\n" if rest else line


def _is_listed(name: str, found: list[Definition]) -> bool:
    """Return True for a member that programs use. A class variable without a docstring serves the declaration."""
    if name.startswith(("_", "test_")) and name != "__call__":
        return False
    node = found[0].node
    if isinstance(node, ast.AnnAssign) and found[0].text(node.annotation).startswith("ClassVar") and not found[0].doc:
        return False
    return not _is_hidden(found)


def _entry(name: str, found: list[Definition], exported: set[ast.stmt]) -> str:
    signatures = [_signature(name, each, wraps=True) for each in _shown(found)]
    parts = [_doc(found)]
    if name.endswith("Settings") and not found[0].module.startswith("actorkit.testing"):
        return f"## {name}\n\nSee [Settings](../settings.md#{name.lower()})."
    if isinstance(found[0].node, ast.ClassDef):
        members = _members(found[0], exported)
        if name in _ONLY_MEMBERS:
            members = {member: members[member] for member in _ONLY_MEMBERS[name]}
        text, attributes = docstrings.split_attributes(found[0].doc)
        if attributes and attributes.keys() <= members.keys():
            parts = [docstrings.markdown(text)]
            for attribute, doc in attributes.items():
                members[attribute] = [dataclasses.replace(members[attribute][0], doc=doc)]
        constructor = members.get("__init__", [])
        if not _is_hidden(constructor):
            signatures += [_call(name, _parameters(each), "", wraps=True) for each in _shown(constructor)]
            parts.append(_doc(constructor))
        listed = [_member(member, its) for member, its in members.items() if _is_listed(member, its)]
        if listed and name not in _WITHOUT_MEMBERS:
            if "\n- " in "\n".join(parts):
                parts.append("**Members**")  # It separates them from the list of arguments.
            parts.append("\n".join(listed).rstrip())
    code = "\n".join(signatures)
    if "\n" in code:
        head = f"```py\n{code}\n```"
    else:
        head = f"`{code}`"
    return "\n\n".join(filter(None, [f"## {name}", head, *parts]))


def _exports(module: ModuleType) -> Iterator[tuple[str, list[Definition]]]:
    for name in sorted(module.__all__, key=lambda name: (name.casefold(), name)):
        value = getattr(module, name)
        if not inspect.ismodule(value):
            found = find(module.__name__, name) or find(getattr(value, "__module__", ""), name)
            if not found or not _is_hidden(found):
                yield name, found


def _returned_classes(exported: set[ast.stmt]) -> dict[str, list[Definition]]:
    """Return the classes without an entry that the members of the top-level classes return."""
    classes = {
        "Method": find("actorkit.persistence.commands", "Method"),
        "StopReason": find("actorkit.sharded.activation", "StopReason"),
    }
    owners = (found[0] for _, found in _exports(actorkit) if found and isinstance(found[0].node, ast.ClassDef))
    members = (each for cls in owners for each in definitions(cls.module, cls.node.body).items())
    for member in (each for name, found in members if not name.startswith("_") for each in found):
        returns = getattr(member.node, "returns", None)
        if returns is None or _is_hidden([member]):
            continue
        for word in re.findall(r"\w+", member.text(returns)):
            found = find(member.module, word)
            is_class = found and isinstance(found[0].node, ast.ClassDef) and found[0].node not in exported
            if is_class and not word.startswith("_") and not found[0].module.startswith("actorkit._"):
                classes[word] = found
    return dict(sorted(classes.items()))


def _package_of(value: object) -> str:
    package = value.__module__.partition(".")[0]
    assert package != "actorkit", f"The source of {value} was not found. Import it with a `from` statement."
    return package


def _overview(anchors: dict[str, str]) -> str:
    """Return the table of the main page's names, given the anchor of each."""
    grouped = " ".join(_GROUPS.values()).split()
    differing = sorted(anchors.keys() ^ set(grouped))
    assert not differing, f"_GROUPS in docs/_ext/api.py must list exactly the names of actorkit. Correct {differing}."
    rows = [
        (group, ", ".join(f"[`{name}`]({anchors[name]})" for name in names.split())) for group, names in _GROUPS.items()
    ]
    return table(("Subject", "Names"), rows)


def pages() -> dict[str, str]:
    """Return the text of each page in docs/reference/api, by its name."""
    exports = {module: list(_exports(module)) for module in _modules()}
    exported = {found[0].node for names in exports.values() for _, found in names if found}
    links: dict[ast.stmt, str] = {}
    texts = {}
    for module, names in exports.items():
        title = module.__name__
        entries: list[str] = []
        headings: list[str] = []
        anchors: dict[str, str] = {}
        elsewhere = []
        for name, found in names:
            # A class or function that several modules export is documented once, under the first.
            if found and found[0].node in links:
                elsewhere.append(f"[`{name}`]({links[found[0].node]})")
                continue
            # The anchor of `run` is #run-1, after that of `Run`.
            earlier = headings.count(name.lower())
            headings.append(name.lower())
            anchors[name] = f"#{name.lower()}"
            if earlier:
                anchors[name] += f"-{earlier}"
            if found:
                links[found[0].node] = f"{title}.md{anchors[name]}"
                entries.append(_entry(name, found, exported))
            else:
                entries.append(f"## {name}\n\nThe `{name}` of the package {_package_of(getattr(module, name))}.")
        if module is actorkit:
            entries.insert(0, _overview(anchors))
        also = f"It also exports {', '.join(elsewhere)}." if elsewhere else ""
        texts[title] = "\n\n".join(filter(None, [f"# {title}", prose(summary(module)), also, *entries]))
    returned = (_entry(name, found, exported) for name, found in _returned_classes(exported).items())
    texts["returned"] = "\n\n".join(["# Returned objects", _RETURNED, *returned])
    return texts
