"""A bare import is fast, because the runtime and its slow libraries load with the first ``ActorSystem``."""

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

import actorkit
from actorkit import PostgresSettings, RemotingSettings, SqliteSettings, SystemSettings
from actorkit._util.extras import EXTRAS, missing_package
from actorkit.cli.main import COMMANDS, main
from tests.docs.pages import QUICK_PYTHONPATH

PROJECT = Path(__file__).parents[2]
SLOW = {"aiohttp", "aiosqlite", "asyncpg", "jinja2", "prometheus_client", "pycrdt", "rich", "sqlalchemy", "structlog"}
RUNTIME = {"actorkit._node.assembly", "actorkit.sharding.region", "actorkit.workflow.runner.host"}

DECLARE_AND_ASK_FOR_HELP = """
import json, sys
from actorkit import ActorSystem, Event, PersistentActor, State, SystemSettings, applies, command, run, step

class Rung(Event):
    pass

class Rings(State):
    @applies(Rung)
    def rung(self, event: Rung) -> None:
        pass

class Bell(PersistentActor[Rings, Rung]):
    @command
    def ring(self) -> None:
        self.emit(Rung())

from actorkit.cli.main import main
main(["--help"], standalone_mode=False)
print(json.dumps(sorted(sys.modules)))
"""

RUN_A_NODE = """
import asyncio, json, sys
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published

class Rung(Event):
    pass

class Rings(State):
    count: int = 0

    @applies(Rung)
    def rung(self, event: Rung) -> None:
        self.count += 1

class Bell(PersistentActor[Rings, Rung]):
    @command
    def ring(self) -> None:
        self.emit(Rung())

    @published
    def rings(self) -> int:
        return self.state.count

async def main():
    system = ActorSystem(sys.argv[1], entities=[Bell], shards=1, operations=sys.argv[2])
    before = set(sys.modules) if sys.argv[3] == "since the start" else set()
    async with system:
        await system.get(Bell, "b").ring()
        print(json.dumps(sorted(sys.modules.keys() - before)))

asyncio.run(main())
"""

VISIT_A_NODE = """
import asyncio, json, sys, threading
import aiohttp
from actorkit import ActorSystem
from actorkit.operations.access import operator_token

PAGES = "/ /runs /cluster /entities /schedules /dead-letters /projections /limits /workers /sign-in".split()
on_the_loop = []

def note(event, arguments):
    if threading.current_thread() is threading.main_thread():
        if event == "import":
            on_the_loop.append(arguments[0])
        elif event == "compile":
            on_the_loop.append(str(arguments[1]))

async def main():
    async with ActorSystem("sqlite:///j.db", shards=1, operations="127.0.0.1:0") as system:
        root = system.console_url.removesuffix("/console")
        headers = {"Authorization": f"Bearer {operator_token(system.store.secret)}"}
        async with aiohttp.ClientSession(root, headers=headers, raise_for_status=True) as session:
            async def get(path):
                async with session.get(path) as response:
                    await response.read()

            sys.addaudithook(note)
            await asyncio.gather(get("/console"), get("/console/static/console.css"))
            for path in ["/metrics", "/cluster/members", "/cluster/shards", *(f"/console{page}" for page in PAGES)]:
                await get(path)
            print(json.dumps(on_the_loop))

asyncio.run(main())
"""

WITHOUT_EXTRAS = """
import importlib, importlib.machinery, json, pkgutil, sys

EXTRAS = "aiokafka asgiref asyncpg cryptography django obstore opentelemetry pydantic pydantic_ai pydantic_core scramp"
EXTRAS += " sqlalchemy starlette uvicorn"

class Finder(importlib.machinery.PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        if name in EXTRAS.split():
            return None
        return super().find_spec(name, path, target)

sys.meta_path[sys.meta_path.index(importlib.machinery.PathFinder)] = Finder
import actorkit
"""

READ_ALL_ATTRIBUTES = """
found = []
for each in pkgutil.walk_packages(actorkit.__path__, "actorkit."):
    if each.name.endswith("__main__"):
        continue
    try:
        module = importlib.import_module(each.name)
    except ImportError:
        continue
    for name in dir(module):
        try:
            getattr(module, name)
        except ImportError:
            found.append(f"{each.name}.{name}")
print(json.dumps(found))
"""

USE_THE_API = """
from actorkit import *
from actorkit.errors import ConfigurationError
import actorkit.http, actorkit.sql, actorkit.testing, actorkit._node.console.app
from actorkit.cli.main import main
list(main.commands.values())
try:
    Vault("postgresql:///keys")
except ConfigurationError as error:
    print(json.dumps([str(error).partition(". ")[0]]))
"""

FREEZE_THE_TIME = """
import json, sys
import actorkit, actorkit.http, actorkit.sql, actorkit.testing
from freezegun import freeze_time
for _ in range(2):  # The second time, freezegun also reads the modules that the first time has loaded.
    with freeze_time("2019-01-01"):
        pass
print(json.dumps(sorted(sys.modules)))
"""


def modules_printed_by(program, directory, *arguments):
    command = [sys.executable, "-c", program, *arguments]
    environment = os.environ | {"PYTHONPATH": QUICK_PYTHONPATH}
    output = subprocess.check_output(command, cwd=directory, env=environment, text=True)
    return set(json.loads(output.splitlines()[-1]))


def test_declaring_an_entity_and_showing_the_help_load_no_runtime(tmp_path):
    loaded = modules_printed_by(DECLARE_AND_ASK_FOR_HELP, tmp_path)
    assert "actorkit._node.system" in loaded
    assert loaded & (SLOW | RUNTIME) == set()


@pytest.mark.thorough
@pytest.mark.parametrize("option", ["--help", "--version"])
def test_the_command_describes_itself_without_loading_the_api(option):
    command = [sys.executable, "-X", "importtime", "-m", "_actorkit_main", option]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    loaded = set(done.stderr.split())
    assert "actorkit.cli.main" in loaded
    assert loaded & {"actorkit._node.system", "asyncio"} == set()
    assert done.stdout.split() == CliRunner().invoke(main, [option], prog_name="actorkit").output.split()


def test_the_package_runs_the_command_line_as_a_module():
    output = subprocess.check_output([sys.executable, "-m", "actorkit", "--help"], text=True)
    assert output.startswith("Usage: actorkit [OPTIONS] COMMAND")
    assert [name for name in COMMANDS if f"  {name} " not in output] == []


@pytest.mark.slow
def test_no_slow_library_is_imported_while_a_node_runs(tmp_path):
    loaded = modules_printed_by(RUN_A_NODE, tmp_path, "sqlite:///j.db", "127.0.0.1:0", "since the start")
    assert loaded & (SLOW | RUNTIME) == set()


@pytest.mark.slow
def test_a_first_visit_of_the_console_imports_and_compiles_nothing_on_the_loop(tmp_path):
    assert modules_printed_by(VISIT_A_NODE, tmp_path) == set()


@pytest.mark.slow
def test_a_node_of_a_program_with_pools_loads_their_entity_before_it_serves(tmp_path):
    program = f"import actorkit.workers{RUN_A_NODE}"
    assert "actorkit.workers.entity" in modules_printed_by(program, tmp_path, "memory://", "", "all")


@pytest.mark.slow
def test_a_plain_node_on_postgresql_imports_only_what_it_needs(tmp_path, postgres):
    loaded = modules_printed_by(RUN_A_NODE, tmp_path, f"{postgres.url}&schema={postgres.new_schema()}", "", "all")
    # structlog imports rich.
    assert loaded & SLOW <= {"aiohttp", "asyncpg", "pycrdt", "rich", "structlog"}
    assert loaded & {"click", "cryptography", "obstore", "opentelemetry", "pydantic", "sqlite3"} == set()


@pytest.mark.slow
def test_the_api_the_console_and_the_commands_load_without_the_extras(tmp_path):
    assert modules_printed_by(WITHOUT_EXTRAS + USE_THE_API, tmp_path) == {"A Vault needs the package cryptography"}


@pytest.mark.slow
def test_reading_all_attributes_of_a_module_imports_no_extra(tmp_path):
    """A module that imports an extra lazily needs ``__dir__ = dir_without_lazy_imports(globals())``."""
    assert modules_printed_by(WITHOUT_EXTRAS + READ_ALL_ATTRIBUTES, tmp_path) == set()


@pytest.mark.slow
def test_freezegun_imports_no_extra_while_datetime_is_replaced(tmp_path):
    loaded = modules_printed_by(FREEZE_THE_TIME, tmp_path)
    assert loaded & {"asyncpg", "cryptography", "django", "pydantic", "sqlalchemy"} == set()


@pytest.mark.parametrize("group", [SystemSettings(), SqliteSettings(), PostgresSettings(), RemotingSettings()])
def test_each_class_of_settings_is_exported_beside_system_settings(group):
    classes = {type(value) for value in (group, *msgspec.structs.astuple(group))}
    settings = {cls.__name__: cls for cls in classes if cls.__name__.endswith("Settings")}
    assert len(settings) > 1
    assert settings.keys() <= set(actorkit.__all__)
    assert {name: getattr(actorkit, name) for name in settings} == settings


def test_the_table_of_commands_agrees_with_the_commands():
    found = {command.name: command.get_short_help_str(200) for command in main.commands.values()}
    assert found == {name: summary for name, (_, summary) in COMMANDS.items()}


def test_the_message_for_a_missing_package_installs_what_the_extra_does():
    declared = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["optional-dependencies"]

    def distributions(extra):
        for requirement in declared[extra]:
            if inner := re.fullmatch(r"actorkit\[(.*)\]", requirement):
                yield from distributions(inner[1])
            else:
                yield re.split("[<>=;]", requirement)[0]

    for_users = declared.keys() - {"dev", "docs", "test-fast"}
    assert {extra: tuple(distributions(extra)) for extra in for_users} == EXTRAS
    message = missing_package("A projection", "sqlalchemy.exc", extra="tables")
    assert "pip install asyncpg scramp 'sqlalchemy[asyncio]'" in message
    assert "'.[tables]'" in message


def test_no_source_file_says_to_install_an_extra_from_an_index():
    assert [file.name for file in (PROJECT / "actorkit").rglob("*.py") if "actorkit[" in file.read_text("utf-8")] == []


@pytest.mark.slow
def test_the_modules_that_the_manual_names_in_full_need_no_import():
    program = "import actorkit; print(actorkit.problems.Problem.__name__, actorkit.operations.NodeMetrics.__name__)"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=PROJECT, text=True)
    assert output.split() == ["Problem", "NodeMetrics"]
