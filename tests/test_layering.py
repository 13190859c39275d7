"""The rules that keep the code base easy to see: who may import whom, what does I/O, how long a function grows.

The rules are those of ``docs/architecture.md``. An exception to one stands in a table here, with its reason. A module
has no limit: it is one concept, as long as that is, neither cut at a number of lines nor a crumb.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

PROJECT = Path(__file__).parent.parent
PACKAGE = PROJECT / "actorkit"

LAYERS: tuple[frozenset[str], ...] = (
    frozenset({"errors", "problems", "ids", "clock", "deadlines", "loops", "bare_loop", "log_writer", "logs"}),
    frozenset({"wire", "journal"}),
    frozenset({"persistence", "remoting"}),
    frozenset({"cluster"}),
    frozenset({"sharding", "readmodel"}),
    frozenset({"workflow", "actor", "projection"}),
    frozenset({"config"}),
    frozenset({"clustering"}),
    frozenset({"operations"}),
    frozenset({"node"}),
    frozenset({"cli"}),
    frozenset({"testing"}),
)
"""From the bottom up: a line imports only lines before it. Packages of one line never import each other.

Plain actors (``actor``) need only the first line; they stand so high because entities use nothing of them."""

FOUNDATION = LAYERS[0]
"""Single modules rather than packages: these may import each other."""

IMPURE = frozenset(
    {
        *("asyncio", "concurrent", "multiprocessing", "queue", "signal", "subprocess", "threading"),
        *("random", "secrets", "time", "uuid"),
        *("fcntl", "glob", "os", "pathlib", "platform", "shutil", "tempfile"),
        *("http", "select", "selectors", "socket", "socketserver", "ssl", "urllib.request"),
        *("aiohttp", "aiosqlite", "prometheus_client", "sqlite3", "uvloop", "sqlalchemy.ext.asyncio"),
    }
)
"""What does I/O, reads a clock, draws a random number, makes threads or waits for any of these."""

HARMLESS = {"http": {"HTTPStatus"}, "uuid": {"UUID"}}
"""Names that are only types and constants, in modules that otherwise are not."""

IMPURE_CALLS = frozenset({"open", "input", "print", "datetime.now", "datetime.utcnow", "datetime.today", "date.today"})
"""The same, in what needs no import or comes with something harmless."""

SHELLS: dict[str, str] = {
    "cli/journal": "takes names of files",
    "cli/nodes": "asks nodes over HTTP",
    "cli/opened": "runs a loop for each command",
    "cli/projections": "runs a loop for each command",
    "cli/runs": "joins the cluster to talk to runs, and reads the clock to find old ones",
    "clock": "is the seam for time and randomness",
    "bare_loop": "is the part of an asyncio loop that refuses",
    "deadlines": "one sweep of the loop's timer for all deadlines",
    "loops": "asks which loop runs",
    "log_writer": "a log may stand still, and the loop must not",
    "logs": "each thread has its own decision in progress",
    "actor/cell": "an actor is a task",
    "actor/mailbox": "senders wait for room on the loop's futures",
    "actor/ref": "an ask is a future of the loop",
    "actor/runtime": "waits on the loop until actors have stopped",
    "actor/timers": "the loop's timers",
    "cluster/cluster": "announces the node in a task",
    "journal/copying": "waits to see whether members announce themselves",
    "journal/postgres": "gives appends to the server one batch after another",
    "journal/postgres_connections": "asyncpg's connections, and their deadlines on the loop",
    "journal/sqlite": "the loop's side of SQLite, and reads through aiosqlite",
    "journal/sqlite_append": "SQL within the writer's transactions",
    "journal/sqlite_backup": "writes and moves files",
    "journal/sqlite_checkpoint": "checkpoints, and the size of the log file",
    "journal/sqlite_connection": "the connection that writes",
    "journal/sqlite_errors": "tells sqlite3's errors apart",
    "journal/sqlite_members": "locks the files of members, which are free when their process has died",
    "journal/sqlite_lock": "flock between processes: a thread waits for it, for so long",
    "journal/sqlite_owed": "SQL within the writer's transactions",
    "journal/sqlite_process": "the append process and the pipes to it",
    "journal/sqlite_process_main": "what runs in that process",
    "journal/sqlite_rows": "SQL of copies",
    "journal/sqlite_runs": "SQL of the table of runs",
    "journal/sqlite_schema": "opens the file and creates its tables",
    "journal/sqlite_tables": "SQL of snapshots, cursors, refused calls and forms",
    "journal/sqlite_writer": "the writer's thread and its queue",
    "journal/writer": "group commit: the next batch gathers while one commits",
    "node": "wires everything together, runs the loop, ends the process after a failed sync",
    "operations/members": "waits on the loop until members have been heard",
    "operations/metrics": "prometheus-client's collectors",
    "operations/port": "an application of aiohttp; ends the process by a signal",
    "persistence/opening": "reads the journal in a task, and waits before it tries again",
    "persistence/recovery": "reads the next page in a task while it folds one",
    "persistence/snapshot_writer": "stores snapshots in a task of its own",
    "projection/filler": "reads the journal, and writes rows, in a task",
    "projection/kept": "opens databases",
    "projection/outputs": "writes rows, and tells others",
    "projection/projections": "runs all of them in tasks",
    "projection/verifying": "reads rows, and waits until what was there is",
    "readmodel/catching_up": "reads the journal in a task",
    "readmodel/read_model": "knows the loop that it belongs to",
    "readmodel/replicator": "sends and receives, flushes and checks on timers",
    "readmodel/changes": "waits on the loop for the next change",
    "readmodel/view": "waits for a write on the loop, within a deadline",
    "sharding/courier": "wakes by the loop's timer when something is due, and reads it in a task",
    "sharding/inbox": "looks for what was posted in a task",
    "sharding/incoming": "answers when a call's future ends",
    "sharding/router": "wakes routing by the loop's timer",
    "sharding/entities": "sweeps on the loop for entities that are idle",
    "remoting/aiohttp_transport": "aiohttp's WebSockets and their sockets",
    "remoting/connection": "the timer of heartbeats and of silence",
    "remoting/peering": "attempts to connect are tasks, waits are the loop's timers",
    "remoting/tls": "ssl's contexts, which read files",
    "remoting/websocket_link": "reads and writes a WebSocket in tasks",
    "sharding/leases": "acquires and hands off shards in tasks",
    "sharding/region": "brings entities in and out of memory on the loop",
    "workflow/body_loop": "is an asyncio loop",
    "workflow/drive": "calls, functions and timers are futures, tasks and timers of the loop",
    "workflow/ends": "callers wait on the loop",
    "workflow/execution": "a body is tasks, on a loop of its own that has no clock and no I/O",
    "workflow/listening": "listeners wait on the loop",
    "workflow/run": "makes generators from seeds",
    "workflow/runner": "runs workflows on the loop, and reads in a task which ones there are",
    "testing/checkers/__main__": "a command: reads a file, prints a verdict",
    "testing/faulty_journal": "appends that hang do so on the loop",
    "testing/journal_crash_spec": "crashes in the middle of an append that runs in a task",
    "testing/journal_shared_spec": "two stores do something at the same time",
    "testing/simulation/command": "is a command, which shows real time passing and writes files",
    "testing/simulation/clients": "calls are futures of the simulated loop",
    "testing/simulation/guards": "replaces the clocks, random sources, files and sockets of the real world",
    "testing/simulation/loop": "is an asyncio loop",
    "testing/simulation/process": "its scheduled calls are asyncio's handles",
    "testing/simulation/randomness": "makes generators from seeds",
    "testing/simulation/search": "spreads seeds over processes, and ends a run that takes too long of real time",
    "testing/simulation/world": "waits for its nodes, and keeps garbage collections out of runs",
    "testing/bodies": "asks tasks where they wait",
    "testing/clusters": "tests await the simulated loop",
    "testing/golden": "reads and writes golden files",
    "testing/lives": "a run, its death and the next process are tasks of the simulated loop",
    "testing/probe": "tests wait for messages on the loop",
    "testing/replaying": "replays in other processes",
}
"""Modules that may use ``IMPURE``, each with what for."""

PURE_EXAMPLES = ("answers", "bookings", "domain", "ids", "invariants", "model", "requests", "times", "tokens")
"""Modules of the capacity service that are pure: what it decides can be tested without a loop."""

LONG_FUNCTIONS: dict[str, str] = {}
"""Functions of more than 70 lines as ``module:qualified.name``, each with the reason."""


@cache
def modules() -> dict[str, Path]:
    """Every module of the package by its name below it, as in ``journal/writer``."""
    return {str(path.relative_to(PACKAGE).with_suffix("")): path for path in sorted(PACKAGE.rglob("*.py"))}


@cache
def tree(module: str) -> ast.Module:
    return ast.parse(modules()[module].read_text())


def layer(part: str) -> int:
    return next(number for number, parts in enumerate(LAYERS) if part in parts)


def imports(module: ast.Module, *, types_too: bool) -> Iterator[tuple[int, str, str]]:
    """Line, module and name (empty for a whole module) of each import, absolute."""
    for node in _nodes(module, types_too=types_too):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name, "") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"line {node.lineno}: imports are absolute here"
            yield from ((node.lineno, node.module or "", alias.name) for alias in node.names)


def _nodes(node: ast.AST, *, types_too: bool) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not types_too and isinstance(child, ast.If) and ast.unparse(child.test) == "TYPE_CHECKING":
            continue
        yield child
        yield from _nodes(child, types_too=types_too)


def imported_parts(module: str) -> Iterator[tuple[int, str]]:
    """Line and top part below the package of each import of the package itself."""
    for line, imported, name in imports(tree(module), types_too=True):
        if imported == "actorkit":
            yield line, name
        elif imported.startswith("actorkit."):
            yield line, imported.split(".")[1]


def inner_modules() -> list[str]:
    """All but the package's own ``__init__``, which stands above everything."""
    return [module for module in modules() if module != "__init__"]


@pytest.mark.parametrize("module", inner_modules())
def test_a_module_imports_only_what_lies_below_it(module: str) -> None:
    own = module.split("/")[0]
    assert any(own in parts for parts in LAYERS), f"{own} stands in no layer: put it into one"
    wrong: list[str] = []
    for line, part in imported_parts(module):
        if part == own or (own in FOUNDATION and part in FOUNDATION):
            continue
        known = any(part in parts for parts in LAYERS)
        if not known or layer(part) >= layer(own):
            wrong.append(f"actorkit/{module}.py:{line} imports {part}")
    assert not wrong, "\n".join(wrong)


def imported_modules(module: str) -> Iterator[str]:
    """The package's own modules that this one imports, if only for types."""
    for _, imported, name in imports(tree(module), types_too=True):
        path = imported.replace(".", "/").removeprefix("actorkit").lstrip("/")
        if imported.split(".")[0] == "actorkit":
            candidates = (f"{path}/{name}".strip("/"), f"{path}/{name}/__init__".strip("/"), path)
            yield next((each for each in candidates if each in modules()), f"{path}/__init__".lstrip("/"))


def test_no_imports_go_round_in_a_circle() -> None:
    # The layers say so of packages; this says it of what is inside them.
    try:
        TopologicalSorter({module: set(imported_modules(module)) for module in modules()}).prepare()
    except CycleError as error:
        pytest.fail(" <- ".join(error.args[1]))


def test_nothing_but_testing_imports_testing() -> None:
    # The layers above say so too, but for the package's own __init__.
    assert not [line for line, part in imported_parts("__init__") if part == "testing"]


def impurities(module: str) -> list[str]:
    return [f"actorkit/{module}.py:{line} {what}" for line, what in impure_lines(tree(module))]


def impure_lines(tree: ast.Module) -> Iterator[tuple[int, str]]:
    for line, imported, name in imports(tree, types_too=False):
        if any(f"{imported}.".startswith(f"{each}.") for each in IMPURE) and name not in HARMLESS.get(imported, ()):
            yield line, f"imports {imported}"
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) in IMPURE_CALLS:
            yield node.lineno, f"calls {ast.unparse(node.func)}"


@pytest.mark.parametrize("module", [module for module in modules() if module not in SHELLS])
def test_what_is_no_shell_is_pure(module: str) -> None:
    assert not impurities(module), "\n".join(impurities(module))


@pytest.mark.parametrize("name", PURE_EXAMPLES)
def test_what_the_service_decides_is_pure(name: str) -> None:
    source = (PROJECT / "examples" / "capacity_service" / f"{name}.py").read_text()
    assert not list(impure_lines(ast.parse(source)))


def test_every_shell_exists_and_needs_to_be_one() -> None:
    assert not [module for module in SHELLS if module not in modules() or not impurities(module)]


def functions(node: ast.AST, prefix: str) -> Iterator[tuple[str, int]]:
    """Qualified name and number of lines, docstring included, of each function."""
    for child in ast.iter_child_nodes(node):
        named = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        name = f"{prefix}{child.name}" if named else prefix
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            assert child.end_lineno is not None
            yield name, child.end_lineno - child.lineno + 1
        yield from functions(child, f"{name}." if named else prefix)


def test_no_function_grows_past_70_lines() -> None:
    long = {name for module in modules() for name, lines in functions(tree(module), f"{module}:") if lines > 70}
    assert long == set(LONG_FUNCTIONS)


@pytest.mark.parametrize("module", [module for module in modules() if module.endswith("__init__")])
def test_an_init_file_exports_and_explains_and_defines_nothing(module: str) -> None:
    for node in tree(module).body:
        explains = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        exports = isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) in {"__all__", "__version__"}
        assert isinstance(node, ast.Import | ast.ImportFrom) or explains or exports, f"{module}:{node.lineno}"


def test_no_class_name_is_defined_twice() -> None:
    nodes = (node for module in modules() for node in ast.walk(tree(module)))
    names = Counter(node.name.lstrip("_") for node in nodes if isinstance(node, ast.ClassDef))
    assert not [name for name, count in names.items() if count > 1]


NEITHER_VERB_NOR_NOUN = re.compile(
    r"(What|Whether|Of|For|Who|Whoever|Whatever|Which|When|Where|How|Why|In|By|With|Without|As|If|At|From|To|On|It|"
    r"Its|Only|Not|So|That|This|These|Those|Until|After|Before|Once|Also|But|And|Since|While|Whom|Whose|There|They|"
    r"None|Nothing|Like|Else|Here|Now)\b"
)


def test_a_docstring_begins_with_a_verb_or_a_noun() -> None:
    wrong = [
        f"actorkit/{module}.py:{node.lineno} begins with {word[0]}"
        for module in modules()
        for node in ast.walk(tree(module))
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if (word := NEITHER_VERB_NOR_NOUN.match(str(node.value.value).lstrip()))
    ]
    assert not wrong, "\n".join(wrong)


DOCUMENTED = {"_getframe", "_get_running_loop", "_set_running_loop"}
"""Names of the standard library that are for everybody, whatever they look like."""
MAY_BE_DERIVED_FROM = {"ClientWebSocketResponse"}
"""Of aiohttp, aiosqlite and asyncpg: there is a parameter for such a class."""


def private_names(module: ast.Module) -> Iterator[str]:
    """Names with one underscore that are asked of something other than ``self``, ``cls`` or a module of our own."""
    for node in ast.walk(module):
        name = ""
        if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] not in ("actorkit", "examples"):
            name = next((alias.name for alias in node.names if alias.name.startswith("_")), "")
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("getattr", "hasattr", "setattr", "delattr"):
            asked = node.args[1]
            name = str(asked.value) if isinstance(asked, ast.Constant) else ""
        if name.startswith("_") and not name.startswith("__") and name not in DOCUMENTED:
            yield f"line {node.lineno}: {name}"


SOURCES = [path for part in ("actorkit", "examples") for path in sorted((PROJECT / part).rglob("*.py"))]


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: str(path.relative_to(PROJECT)))
def test_no_private_name_of_a_library_is_used(path: Path) -> None:
    source = path.read_text()
    # Attributes are looked at by ruff (SLF001), but for lines that are excepted from it.
    excepted = [
        line for line in source.splitlines() if "SLF001" in line and not any(name in line for name in DOCUMENTED)
    ]
    assert [*private_names(ast.parse(source)), *excepted] == []


def test_no_protocol_or_parser_of_a_library_is_derived_from() -> None:
    for path in SOURCES:
        imported = {
            alias.asname or alias.name
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.ImportFrom)
            and (node.module or "").split(".")[0] in ("aiohttp", "aiosqlite", "asyncpg")
            for alias in node.names
        } | {"aiohttp", "web"}
        for node in ast.walk(ast.parse(path.read_text())):
            for base in node.bases if isinstance(node, ast.ClassDef) else ():
                text = ast.unparse(base)
                assert text.split(".")[0] not in imported or text.split(".")[-1] in MAY_BE_DERIVED_FROM, (
                    f"{path}: {text}"
                )
