"""The generated references are complete, and the hand-written pages name only things that exist."""

import ast
import asyncio
import dataclasses
import importlib
import pkgutil
import re

import click
import msgspec
import pytest
from prometheus_client import CollectorRegistry, generate_latest

import actorkit
from actorkit import ActorSystem, SystemSettings
from actorkit.cli.main import main
from actorkit.http import ApiSettings
from actorkit.journal.settings import PostgresSettings, SqliteSettings
from actorkit.operations import NodeMetrics
from actorkit.projection.settings import ProjectionSettings
from docs._ext import api, cli, log_events, metrics, reference, settings, verification
from tests.compatibility.history import COMMITS
from tests.compatibility.inventory import PUBLIC_MODULES
from tests.docs.pages import DOCS, PROJECT

pytestmark = pytest.mark.slow

PAGES = [PROJECT / "README.md", *PROJECT.glob("examples/*/README.md"), *DOCS.rglob("*.md")]
CURRENT = {
    page: page.read_text().partition(reference.MARK)[0] for page in PAGES if not page.name.startswith("upgrade-")
}
"""The text that is written by hand. The upgrade guide is left out, because it names what was removed."""
GUIDES = [
    text for page, text in CURRENT.items() if page.parent.name not in ("reference", "explanation", "contributing")
]


def defaults(of):
    fields_of = dataclasses.fields if dataclasses.is_dataclass(of) else msgspec.structs.fields
    for field in fields_of(of):
        value = getattr(of, field.name)
        yield type(of).__name__, field.name, value
        if type(value).__name__.endswith("Settings"):
            yield from defaults(value)


def test_every_setting_is_listed_with_its_default_and_meaning():
    sections = dict(re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", settings.markdown(), re.MULTILINE | re.DOTALL))
    rows = {(cls, name): rest for cls, text in sections.items() for name, rest in re.findall(r"\| `(\w+)` (.*)", text)}
    rows |= {(cls, name): rest for cls, name, rest in re.findall(r"\| `(\w+)\.(\w+)` (.*)", sections["Tuning"])}
    for root in (SystemSettings(), SqliteSettings(), PostgresSettings(), ProjectionSettings()):
        for cls, name, value in defaults(root):
            assert re.match(rf"\| \[?{re.escape(settings.shown(name, value))}\S* \| [^ |]", rows[cls, name]), (
                cls,
                name,
            )
    assert "| `keys_window_s` | 93,600 |" in sections["PersistenceSettings"]
    assert "| `PersistenceSettings.answers_max_bytes` | 64 MiB |" in sections["Tuning"]
    assert rows["WriterSettings", "append_timeout_s"].endswith("Keep it above the store's own timeouts. |")
    named = {each for text in CURRENT.values() for each in re.findall(r"`(\w+Settings)\.(\w+)`", text)}
    assert named
    assert named - rows.keys() == set()


def test_the_manual_or_an_error_names_every_setting():
    """Make any other value a constant."""
    texts = list(CURRENT.values())
    for file in (PROJECT / "actorkit").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(file.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts += [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    text = "\n".join(texts)
    unnamed = []
    for root in (SystemSettings(), SqliteSettings(), PostgresSettings(), ProjectionSettings(), ApiSettings()):
        for cls, name, value in defaults(root):
            is_group = type(value).__name__.endswith("Settings")
            if not is_group and not re.search(rf"({cls}\.|(?<!Settings\.)\b){name}\b", text):
                unnamed.append(f"{cls}.{name}")
    assert unnamed == []


def test_no_setting_that_a_guide_names_is_under_tuning():
    named = {each for text in GUIDES for each in re.findall(r"`\w+Settings\.\w+`", text)}
    tuning = settings.markdown().partition("\n## Tuning\n")[2]
    assert named
    assert tuning
    assert [each for each in named if each in tuning] == [], "Add them to STABLE in docs/_ext/settings.py."


async def exposed():
    registry = CollectorRegistry()
    async with ActorSystem("memory://") as system:
        registry.register(NodeMetrics(system))
        return re.findall(r"^# TYPE (\w+) (\w+)$", generate_latest(registry).decode(), re.MULTILINE)


def test_every_metric_is_listed():
    page = metrics.markdown()
    assert [name for name, kind in asyncio.run(exposed()) if f"| `{name}` | {kind} |" not in page] == []
    assert "| `actorkit_projection_stopped` | gauge | `projection`, `reason` |" in page
    named = re.findall(r"`(actorkit_\w+)", CURRENT[DOCS / "how-to" / "troubleshooting.md"])
    assert named
    assert [name for name in named if f"`{name}`" not in page] == []


def test_every_log_event_that_an_alert_or_a_guide_names_is_listed():
    page = log_events.markdown()
    assert "| `cluster.excluded` | warning | `hint`, `node`, `why` | " in page
    listed = log_events.meanings().keys()
    logged = log_events.in_the_source().keys()
    texts = [*GUIDES, (PROJECT / "deploy" / "monitoring" / "alerts.yaml").read_text()]
    named = {name for text in texts for name in re.findall(r"\b[a-z]+\.[a-z_]+\b", text)}
    assert (named & logged) - listed == set(), "Add them to docs/_ext/log_events.toml."
    in_troubleshooting = re.findall(r"`([a-z]+\.[a-z_]+)`", CURRENT[DOCS / "how-to" / "troubleshooting.md"])
    groups = {name.partition(".")[0] for name in logged}
    assert {name for name in in_troubleshooting if name.partition(".")[0] in groups} <= listed


def test_every_guarantee_has_tests_and_every_marker_a_guarantee():
    marked = {claim for claim in verification.claims() if re.fullmatch(r"P\d+", claim)}
    assert marked == verification.guarantees().keys()
    assert "`test_a_newer_epoch_fences_the_older_one`" in verification.guarantees_markdown()
    assert "| a full disk | `test_" in verification.faults_markdown()


def test_every_test_that_the_page_on_the_simulation_names_exists():
    text = (PROJECT / "tests/simulation/README.md").read_text()
    named = set(re.findall(r"`(test_\w+)`", text))
    sources = (path.read_text() for path in (PROJECT / "tests").rglob("test_*.py"))
    assert named
    assert named <= {name for source in sources for name in re.findall(r"def (test_\w+)\(", source)}


def test_releases_are_named_by_version_and_installed_from_a_clone():
    files = [*PROJECT.glob("*.md"), *PAGES, *(PROJECT / "actorkit").rglob("*.py")]
    texts = {file: file.read_text() for file in files}
    commits = "|".join(COMMITS.values())
    assert {file.name for file, text in texts.items() if re.search(commits, text)} == {"upgrade-actorkit.md"}
    assert [file.name for file, text in texts.items() if re.search(r"install '?actorkit\b", text)] == []
    dated = re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d\)$", texts[PROJECT / "CHANGELOG.md"], re.MULTILINE)
    assert {*COMMITS, actorkit.__version__} <= set(dated)


def test_every_public_name_is_on_its_modules_page():
    pages = api.pages()
    assert sorted(pages) == sorted([*PUBLIC_MODULES, "returned"])
    for name in actorkit.__all__:
        assert f"\n## {name}\n" in pages["actorkit"], name
    assert "\n## EntityContext\n" in pages["returned"]
    assert "- `async leave(*, after_s: float = 0.0)` — Hand off all shards" in pages["actorkit"]
    assert "- `time: datetime` — When the command ran" in pages["actorkit"], "from the section Attributes"
    assert "  - `after_s`: Seconds to wait" in pages["actorkit"]
    assert "[`Rejected`](actorkit.md#rejected)" in pages["actorkit.errors"]
    assert [name for name, text in pages.items() if str(PROJECT) in text or " at 0x" in text] == []


def test_the_reference_shows_nothing_that_is_marked_as_internal():
    pages = api.pages()
    assert [name for name, text in pages.items() if re.search(r"Internal|own use|Only actorkit", text)] == []
    assert "`static rebuild(" not in pages["actorkit"], "a method"
    assert "`relay: " not in pages["actorkit"], "an attribute"
    assert "`async apply(" not in pages["actorkit.sql"], "an inherited method"
    assert "\nQuery(" not in pages["actorkit.readmodel"], "a constructor"
    assert "`appliers: " not in pages["actorkit"], "a class variable without a docstring"
    assert "## PresenceHost" not in pages["returned"], "only an internal member returns it"


def test_the_main_page_begins_with_a_table_of_all_its_names():
    head = api.pages()["actorkit"].partition("\n## ")[0]
    assert sorted(re.findall(r"\[`(\w+)`\]", head)) == sorted(actorkit.__all__)
    assert "[`Run`](#run)" in head
    assert "[`run`](#run-1)" in head


def test_the_map_of_the_package_names_every_package_and_nothing_else():
    package = PROJECT / "actorkit"
    named = set(re.findall(r"`([a-z_.]+)`", (package / "README.md").read_text()))
    packages = {file.parent.name for file in package.glob("*/__init__.py")}
    assert packages - named == set()
    assert [name for name in named if not (package / name).exists()] == []


def test_the_check_finds_each_kind_of_stale_page_and_the_command_corrects_it(tmp_path):
    texts = {tmp_path / "api" / f"{name}.md": "new" for name in ("current", "edited", "missing")}
    (tmp_path / "api").mkdir()
    for name, text in {"current": "new", "edited": "old", "removed": "old"}.items():
        (tmp_path / "api" / f"{name}.md").write_text(text)
    for writes in (False, True):
        differing = reference.update(tmp_path, texts, writes=writes)
        assert [page.stem for page in differing] == ["edited", "missing", "removed"]
    assert {page: page.read_text() for page in tmp_path.glob("api/*")} == texts
    assert reference.update(tmp_path, texts, writes=False) == []


def test_every_command_and_option_that_a_page_uses_exists():
    options = {}
    for context in cli.commands(main, "actorkit"):
        own = {name for param in context.command.get_params(context) for name in (*param.opts, *param.secondary_opts)}
        options[cli.name_of(context)] = own | (options[cli.name_of(context.parent)] if context.parent else set())
    used = [
        (page.name, line.split())
        for page, text in CURRENT.items()
        for block in re.findall(r"^ *```sh\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL)
        for line in re.findall(r"^ *(actorkit [^#|>\n]*)", block, re.MULTILINE)
    ]
    used += [
        (page.name, line.split()) for page, text in CURRENT.items() for line in re.findall(r"`(actorkit [^`]+)`", text)
    ]
    assert used
    for page, words in used:
        command = "actorkit"
        for word in words[1:]:
            if f"{command} {word}" in options:
                command = f"{command} {word}"
        rest = words[len(command.split()) :]
        if any(name.startswith(f"{command} ") for name in options) and words[: len(command.split())] == command.split():
            takes_name = command == "actorkit limits" and rest[:1] == ["gpu"]  # A limit, in place of a subcommand.
            assert takes_name or not (rest and rest[0][0].islower()), (page, words)
        assert {word.partition("=")[0] for word in words if word.startswith("--")} <= options[command], (page, words)


def layers_of(package):
    contract = (PROJECT / ".importlinter").read_text().partition(f"\ncontainers = {package}\n")[2]
    return re.findall(r"\w+", contract.partition("layers =\n")[2].partition("\nexhaustive")[0])


def test_the_architecture_page_lists_every_layer():
    section = CURRENT[DOCS / "explanation" / "architecture.md"].partition("## Layers")[2]
    listed = section.partition("```text\n")[2].partition("```")[0]
    names = " ".join(line.partition("  ")[0] for line in listed.splitlines())
    assert re.findall(r"\w+", names) == layers_of("actorkit")


@pytest.mark.parametrize("package", ["actorkit._node", "actorkit.workflow", "actorkit.journal"])
def test_a_package_with_layers_names_them_in_its_docstring(package):
    named = re.findall(r"``(\w+)``", importlib.import_module(package).__doc__)
    assert layers_of(package)
    assert set(layers_of(package)) <= set(named)


def test_the_files_and_methods_on_the_architecture_page_exist():
    page = CURRENT[DOCS / "explanation" / "architecture.md"]
    files = re.findall(r"`([\w/]+\.py)`", page)
    assert [file for file in files if not (PROJECT / "actorkit" / file).exists()] == []
    methods = re.findall(r"`([\w/]+)\.py`: `([\w.]+)`", page)
    assert methods
    for module, method in methods:
        assert callable(pkgutil.resolve_name(f"actorkit.{module.replace('/', '.')}:{method}"))


def test_every_command_and_option_is_listed():
    sections = dict(re.findall(r"^###? (actorkit .*?)\n(.*?)(?=^##|\Z)", cli.markdown(), re.MULTILINE | re.DOTALL))
    for context in list(cli.commands(main, "actorkit"))[1:]:
        section = sections[cli.name_of(context)]
        options = [each for each in context.command.params if isinstance(each, click.Option) and not each.hidden]
        assert [each.opts[0] for each in options if each.opts[0] not in f"{section} --journal --config"] == []
    assert "`actorkit dead-letters list --database URL [--json]`" in sections["actorkit dead-letters list"]
    assert cli.markdown().count("Print JSON instead of a table.") == 1
    assert "\n- `--grace-s N`: Seconds" in sections["actorkit node"]
    assert "Default: `25.0`. `ACTORKIT_GRACE_S`\n" in sections["actorkit node"]
