"""The command line imports a module that the journal names only if it is part of the project in this directory."""

import importlib
import json
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from actorkit._util.importing import OutsideProject, import_from_project
from tests.cli.processes import ACTORKIT, SHOP, environment

MARK = "import pathlib; pathlib.Path({!r}).touch()\n"


@pytest.fixture
def place(tmp_path, monkeypatch):
    """Writes a module that leaves the file ``ran`` when it is imported."""
    project = tmp_path / "project"
    for folder in ("project", "project/src", "project/env/src", "project/x/site-packages", "project/conda/lib", "else"):
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        monkeypatch.syspath_prepend(tmp_path / folder)
    (project / "env" / "pyvenv.cfg").touch()
    (project / "conda" / "conda-meta").mkdir()

    def write(path):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(MARK.format(str(tmp_path / "ran")))
        importlib.invalidate_caches()

    yield write
    for name in [name for name in sys.modules if name.startswith("stored_name")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("files", "name"),
    [
        (["project/stored_name.py"], "stored_name"),
        (["project/src/stored_name/__init__.py", "project/src/stored_name/a.py"], "stored_name.a"),
        (["project/stored_name/no_init/a.py"], "stored_name.no_init.a"),
    ],
)
def test_a_module_of_the_project_is_imported(tmp_path, place, files, name):
    for file in files:
        place(file)
    (tmp_path / "link").symlink_to("project")
    assert import_from_project(name, [tmp_path / "link"]).__name__ == name
    assert (tmp_path / "ran").exists()


@pytest.mark.verifies("P13")
@pytest.mark.parametrize(
    ("files", "name"),
    [
        (["else/stored_name.py"], "stored_name"),
        (["else/stored_name/__init__.py"], "stored_name.missing"),
        (["else/stored_name/__init__.py", "project/stored_name/a.py"], "stored_name.a"),
        (["else/stored_name/b.py", "project/stored_name/a.py"], "stored_name.b"),
        (["else/stored_name.py", "project/stored_name.py"], "stored_name"),
        (["project/env/src/stored_name.py"], "stored_name"),
        (["project/x/site-packages/stored_name.py"], "stored_name"),
        (["project/conda/lib/stored_name.py"], "stored_name"),
        (["project/env/src/stored_name.py"], "env.src.stored_name"),
        (["project/stored_name/__main__.py"], "stored_name.__main__"),
        (["else/stored_name.py"], "../else/stored_name"),
        ([], ".stored_name"),
        ([], ""),
    ],
)
def test_no_other_module_runs(tmp_path, place, files, name):
    for file in files:
        place(file)
    before = set(sys.modules)
    with pytest.raises(OutsideProject):
        import_from_project(name, [tmp_path / "project"])
    for namespace in {"env", "env.src"} - before:
        sys.modules.pop(namespace, None)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("target", ["elsewhere/a.py", "elsewhere"])
def test_a_link_that_leads_out_is_not_followed(tmp_path, place, target):
    place("elsewhere/a.py")
    is_file = target.endswith(".py")
    (tmp_path / "project" / ("stored_name.py" if is_file else "stored_name")).symlink_to(tmp_path / target)
    with pytest.raises(OutsideProject):
        import_from_project("stored_name" if is_file else "stored_name.a", [tmp_path / "project"])
    assert not (tmp_path / "ran").exists()


def test_the_standard_library_is_no_project_even_in_the_root_directory(monkeypatch):
    monkeypatch.delitem(sys.modules, "this", raising=False)
    for root in (Path("/"), Path(sysconfig.get_path("stdlib"))):
        with pytest.raises(OutsideProject):
            import_from_project("this", [root])


SELL = """
import asyncio, actorkit, shop.domain
async def main():
    async with actorkit.ActorSystem("sqlite:///shop.db", operations="") as system:
        await system.get(shop.domain.Item, "pen").sell(3)
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.heavy
def test_commands_show_raw_data_until_the_operator_names_the_module(tmp_path):
    project, shop, ran = tmp_path / "project", tmp_path / "installed" / "shop", tmp_path / "ran"
    project.mkdir()
    shop.mkdir(parents=True)
    (shop / "__init__.py").write_text(MARK.format(str(ran)))
    (shop / "domain.py").write_text(SHOP)
    env = {**environment(), "ACTORKIT_JOURNAL": f"sqlite:///{project}/shop.db"}
    env["PYTHONPATH"] += f":{shop.parent}"

    def run(*command, directory=project):
        return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=100)

    assert run(sys.executable, "-c", SELL).returncode == 0
    ran.unlink()
    history = *ACTORKIT, "history", "shop-item/pen", "--json"
    raw = run(*history)
    assert (json.loads(raw.stdout)["fields"], "state" in json.loads(raw.stdout)) == ({"units": 3}, False)
    assert "shop.domain" in raw.stderr
    assert "--app" in raw.stderr
    compared = run(*ACTORKIT, "diff", "--before", ".")
    assert (compared.returncode, "--app" in compared.stderr) == (2, True)
    console = *ACTORKIT, "console", "--listen", "127.0.0.1:0"
    with subprocess.Popen(console, cwd=project, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as served:
        try:
            served.stdout.readline()
            served.terminate()
            assert b"--app" in served.communicate(timeout=100)[1]
        finally:
            served.kill()
    assert not ran.exists()
    for shown in (run(*history, "--app", "shop.domain"), run(*history, directory=shop.parent)):
        assert (json.loads(shown.stdout)["state"], shown.stderr) == ({"sold": 3}, "")
