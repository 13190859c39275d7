"""Lists the public surface of the actorkit that is importable, as a map from a path to its description.

This file also runs as a script against an unpacked release, so it imports nothing from ``tests``.
"""

import annotationlib
import ast
import enum
import functools
import importlib
import inspect
import itertools
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import textwrap
import time
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import click
import msgspec
from prometheus_client.parser import text_string_to_metric_families

PUBLIC_MODULES = (
    "actorkit",
    "actorkit.actor",
    "actorkit.cli.node_options",
    "actorkit.clock",
    "actorkit.cluster",
    "actorkit.errors",
    "actorkit.http",
    "actorkit.journal.archive",
    "actorkit.journal.memory",
    "actorkit.journal.postgres",
    "actorkit.journal.protocols",
    "actorkit.journal.urls",
    "actorkit.journal.settings",
    "actorkit.journal.sqlite",
    "actorkit.limits",
    "actorkit.log_writer",
    "actorkit.logs",
    "actorkit.operations",
    "actorkit.otel",
    "actorkit.problems",
    "actorkit.projection",
    "actorkit.pydantic_ai",
    "actorkit.readmodel",
    "actorkit.remoting",
    "actorkit.schedules",
    "actorkit.sql",
    "actorkit.testing",
    "actorkit.testing.checkers",
    "actorkit.testing.faulty_journal",
    "actorkit.testing.simulation",
    "actorkit.workers",
)
"""The names in ``__all__`` of these modules are public. The API reference is generated from this list."""

_DUNDERS = ("__call__", "__aenter__", "__enter__", "__aiter__", "__iter__", "__await__", "__len__", "__getitem__")
_INTERNAL = re.compile(r"\bInternal[.:]|\bFor\s+actorkit's\s+own\s+use\.")
_START_S = 120.0


def _is_constant_of_settings(cls, name):
    return cls.__name__.endswith("Settings") and name not in inspect.signature(cls).parameters


_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def is_internal(docstring):
    """Return True if a docstring has a mark that keeps its subject out of the reference and of new records."""
    return _INTERNAL.search(docstring or "") is not None


def imports_in(text):
    """Yield module and name of each ``from actorkit... import`` in a program or a page."""
    text = re.sub(r"#.*", "", text)
    for module, names in re.findall(r"^\s*from (actorkit[\w.]*) import (\([^)]*\)|.*)", text, re.MULTILINE):
        for name in re.findall(r"\w+", re.sub(r"\bas \w+", "", names)):
            yield module, name


def public_names(project):
    """Return the public modules' exports, and whatever else the project's docs and examples import."""
    found = set()
    for module in PUBLIC_MODULES:
        with suppress(ImportError):
            found |= {(module, name) for name in getattr(importlib.import_module(module), "__all__", ())}
    for file in (project / "README.md", *project.glob("docs/**/*.md"), *project.glob("examples/**/*.py")):
        found |= set(imports_in(file.read_text(encoding="utf-8")))
    return found


def names(wanted):
    for module, name in wanted:
        with suppress(ImportError):
            parent = importlib.import_module(module)
            value = getattr(parent, name) if hasattr(parent, name) else importlib.import_module(f"{module}.{name}")
            is_exported = inspect.ismodule(value) or name in getattr(parent, "__all__", [name])
            is_marked = not is_exported or (_is_ours(value) and is_internal(value.__doc__))
            for path, entry in describe(f"name {module}:{name}", value):
                if is_marked:
                    entry["internal"] = True
                yield path, entry


def describe(path, value):
    """Yield the entries of one object, and of its members if it is a class."""
    if not inspect.isclass(value):
        yield path, _function(value) if inspect.isroutine(value) else {"kind": "value"}
        return
    entry = {"kind": "class"}
    if not issubclass(value, enum.Enum):
        own = inspect.isfunction(value.__init__) and _is_ours(value.__init__)  # else __new__ would hide it
        entry["parameters"] = (_parameters(value.__init__) or [])[1:] if own else _parameters(value)
        if own and is_internal(value.__init__.__doc__):
            entry["parameters"] = None
    if issubclass(value, BaseException):
        entry["bases"] = [base.__name__ for base in value.__mro__[1:]]
    yield path, entry
    yield from _members(path, value)


def _members(path, value):
    docstrings = {}
    for cls in reversed([each for each in value.__mro__ if _is_ours(each)]):
        docstrings |= _docstrings(cls)  # An override without a docstring keeps that of its base.
        assigned = []
        if inspect.isfunction(vars(cls).get("__init__")):
            with suppress(OSError):
                assigned = re.findall(r"^\s+self\.(\w+)\s*[:=]", inspect.getsource(cls.__init__), re.MULTILINE)
        for name in (*assigned, *inspect.get_annotations(cls), *vars(cls)):
            member = vars(cls).get(name)
            if isinstance(member, classmethod | staticmethod):
                member = member.__func__
            is_public = not name.startswith(("_", "test_")) or name in (*_DUNDERS, "__init_subclass__")
            if is_public and not _is_constant_of_settings(cls, name):
                entry = _function(member) if inspect.isfunction(member) else _attribute(member)
                if is_internal(docstrings.get(name)):
                    entry["internal"] = True
                yield f"{path}.{name}", entry


@functools.cache
def _docstrings(cls):
    """Return the docstrings of a class's own members. Those of attributes exist only in the source."""
    try:
        [definition] = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    except OSError:
        return {}
    found = {}
    bodies = [definition.body]
    for node in definition.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if ast.get_docstring(node):
                found[node.name] = ast.get_docstring(node)
            if node.name == "__init__":
                bodies.append(node.body)
    for body in bodies:
        for pair in itertools.pairwise(body):
            match pair:
                case ast.Assign(targets=[target]) | ast.AnnAssign(target=target), ast.Expr(ast.Constant(str(text))):
                    found[ast.unparse(target).removeprefix("self.")] = text
    return found


def _attribute(member):
    """Describe an attribute. A property that returns a callable object can stand in for a method."""
    if isinstance(member, property):
        returns = _return_annotation(member.fget).partition("[")[0]
        cls = getattr(member.fget, "__globals__", {}).get(returns)
        if inspect.isclass(cls) and inspect.isfunction(call := vars(cls).get("__call__")):
            return {"kind": "value", "call": _function(call)}
    return {"kind": "value"}


def _return_annotation(function):
    """Return the annotation as its source spells it, without evaluating it."""
    return annotationlib.get_annotations(function, format=annotationlib.Format.STRING).get("return", "")


def _is_ours(value):
    return str(getattr(value, "__module__", "")).startswith("actorkit")


def _function(function):
    returns = _return_annotation(function)
    is_awaited = inspect.iscoroutinefunction(function) or returns.startswith(("Coroutine[", "Awaitable["))
    if returns.startswith("Of["):  # It has always returned a coroutine, but was recorded without ``looks_async``.
        is_awaited = False
    return {"kind": "async function" if is_awaited else "function", "parameters": _parameters(function)}


def _parameters(function):
    """Return the name and kind of each parameter, and whether it is required."""
    try:
        signature = inspect.signature(function, annotation_format=annotationlib.Format.STRING)
    except TypeError, ValueError:
        return None
    return [
        [each.name, each.kind.name.lower(), "required" if each.default is each.empty else "optional"]
        for each in signature.parameters.values()
    ]


def unnamed_classes():
    """Yield the members of objects that programs use without importing their class."""
    context = importlib.import_module("actorkit").PersistentActor.context.fget
    yield from _members("object context", getattr(sys.modules[context.__module__], _return_annotation(context)))
    commands = importlib.import_module("actorkit.persistence.commands")
    yield from _members("object method", commands.Method)


def commands(path, command):
    """Yield the entries of a click command, its options and its subcommands."""
    options = [each for each in command.params if isinstance(each, click.Option)]
    arguments = [[each.required, each.nargs] for each in command.params if isinstance(each, click.Argument)]
    required = [each.opts[0] for each in options if each.required]
    yield f"cli {path}", {"kind": "command", "required": required, "arguments": arguments}
    for each in options:
        variables = [each.envvar] if isinstance(each.envvar, str) else each.envvar or ()
        for flag in (*each.opts, *each.secondary_opts):
            yield f"cli {path} {flag}", {"kind": "flag" if each.is_flag else "option"}
            for variable in variables:
                yield f"cli {path} {flag} ${variable}", {"kind": "variable"}
    for name, below in getattr(command, "commands", {}).items():
        yield from commands(f"{path} {name}", below)


def command_lines():
    yield from commands("actorkit", importlib.import_module("actorkit.cli.main").main)
    service = importlib.import_module("examples.capacity_service.process.command_line")
    yield from commands("capacity_service", service.cli)


def settings(path, value):
    """Yield the leaves of a tree of settings."""
    for name in value.__struct_fields__:
        if isinstance(part := getattr(value, name), msgspec.Struct):
            yield from settings(f"{path}.{name}", part)
        else:
            yield f"setting {path}.{name}", {"kind": "setting"}


def pytest_plugin():
    class Parser:
        def __init__(self):
            self.flags = []

        def getgroup(self, *_):
            return self

        def addoption(self, flag, **_):
            self.flags.append(flag)

        def parse_known_and_unknown_args(self, args):
            return None, args

    plugin, parser = importlib.import_module("pytest_actorkit"), Parser()
    config = SimpleNamespace(known_args_namespace=SimpleNamespace(file_or_dir=[]))
    list(plugin.pytest_load_initial_conftests(config, parser, ["--help"]))
    fixtures = re.findall(r"@pytest\.fixture.*\n(?:async )?def (\w+)", inspect.getsource(plugin))
    return [(f"pytest {name}", {"kind": "pytest"}) for name in (*parser.flags, *fixtures)]


def environment(project):
    for file in (project / "actorkit").rglob("*.py"):
        for name in re.findall(r'"(ACTORKIT_\w+)"', file.read_text(encoding="utf-8")):
            yield f"environment {name}", {"kind": "variable"}


def paths_in(project):
    """Return the texts in the source that may be HTTP paths. A running node then shows which ones are."""
    files = (*project.glob("actorkit/**/*.py"), *project.glob("examples/capacity_service/**/*.py"))
    texts = (path for file in files for path in re.findall(r'"(/[a-z][^"\s?]*)"', file.read_text(encoding="utf-8")))
    return {re.sub(r"{[^}]*}", "{}", path) for path in texts if re.fullmatch(r"[\w/.{}:+-]+", path)}


def _request(method, url, token):
    request = urllib.request.Request(url, method=method, headers={"Authorization": f"Bearer {token}"})
    try:
        with _opener.open(request, timeout=_START_S) as response:
            return response.status, response.headers, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.headers, ""


@contextmanager
def running_service(project):
    """Run a node of the capacity service, and yield the URLs of its ports."""
    with tempfile.TemporaryDirectory() as directory, socket.socket() as free:
        command = [sys.executable, "-m", "examples.capacity_service", "node", "--shards", "2"]
        command += ["--http", "127.0.0.1:0", "--remoting", "127.0.0.1:0"]
        # Bound but not listening, this socket keeps other programs from getting the port meanwhile.
        free.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
        command += ["--operations", address]
        urls = {"operations": f"http://{address}"}
        variables = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
        log = Path(directory, "log")
        with (
            log.open("w") as errors,
            subprocess.Popen(
                command,
                cwd=directory,
                env={**variables, "PYTHONPATH": str(project)},
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            ) as node,
        ):
            try:
                announced = re.search(r"http://\S+", node.stdout.readline())
                assert announced, f"The capacity service did not start:\n{log.read_text()}"
                urls["service"] = announced[0]
                until_s = time.monotonic() + _START_S
                while _request("GET", f"{urls['service']}/health/ready", "")[0] != 200:
                    assert time.monotonic() < until_s, f"The capacity service is not ready:\n{log.read_text()}"
                    time.sleep(0.05)
                printer = [sys.executable, "-c", "from actorkit.cli.main import main; main()", "journal", "token"]
                token = subprocess.check_output(
                    [*printer, "--journal", "sqlite:///capacity.db"],
                    cwd=directory,
                    env={**variables, "PYTHONPATH": str(project)},
                    text=True,
                ).strip()
                yield urls, token
            finally:
                node.terminate()
                try:
                    node.wait(_START_S)
                finally:
                    node.kill()


def http(project, paths):
    """Yield the routes and metrics of a running node. The 405 response to OPTIONS lists a route's methods."""
    with running_service(project) as (urls, token):
        for port, url in urls.items():
            for path in sorted(paths):
                status, headers, _ = _request("OPTIONS", url + path.replace("{}", "x"), token)
                if status == 405:
                    for method in re.findall(r"\w+", headers["Allow"]):
                        yield f"route {port} {method} {path}", {"kind": "route"}
            for family in text_string_to_metric_families(_request("GET", f"{url}/metrics", token)[2]):
                if not family.name.startswith(("actorkit", "http")):
                    continue
                for sample in family.samples:
                    if sample.name.endswith("_created"):
                        continue
                    yield f"metric {port} {sample.name}", {"kind": family.type}
                    for label, value in sample.labels.items():
                        # The label values of HTTP metrics depend on the requests.
                        shown = f"{label}={value}" if family.name.startswith("actorkit") else label
                        yield f"metric {port} {sample.name} {shown}", {"kind": "label"}


def surface(project, wanted=None, paths=None):
    """Return the surface. ``wanted`` names and ``paths`` default to those that ``project`` makes public."""
    entries = dict(names(sorted(public_names(project) if wanted is None else wanted)))
    entries.update([*unnamed_classes(), *command_lines(), *pytest_plugin(), *environment(project)])
    entries.update(settings("SystemSettings", importlib.import_module("actorkit").SystemSettings()))
    entries.update(http(project, paths_in(project) if paths is None else paths))
    return dict(sorted(entries.items()))


if __name__ == "__main__":
    print(json.dumps(surface(Path.cwd())))
