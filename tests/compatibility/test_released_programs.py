"""The programs in the docs of earlier releases run unchanged.

``programs/`` holds those of 0.1.0, and a golden file of that release. Those of later ones are read from their manuals.
"""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest
from click.testing import CliRunner

import actorkit
from actorkit.cli.main import main
from tests.capacity_service.service import serving, settings
from tests.cli.processes import ACTORKIT, PROJECT, finished, started
from tests.compatibility.history import released_file, unpack_release, with_previous
from tests.docs.pages import DOCS, RUN, follow

pytestmark = pytest.mark.thorough

PROGRAMS = Path(__file__).parent / "programs"
MANUALS = ("0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0")


def python(directory, *arguments):
    environment = {**os.environ, "PYTHONPATH": str(PROJECT)}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def run(name, directory):
    done = python(directory, str(PROGRAMS / f"{name}.txt"))
    return dict(line.split(": ", 1) for line in done.stdout.splitlines()), done.stderr


def test_the_readme_program_runs_and_remembers(tmp_path):
    (first, warnings), (second, _) = run("readme", tmp_path), run("readme", tmp_path)
    assert (first["free"], second["free"]) == ("4", "1")
    assert first["keyed"] == second["keyed"]
    assert re.search(r"readme.txt:\d+: DeprecationWarning: .*Pool.reserve with async def", warnings)


def test_the_tutorial_program_runs(tmp_path):
    printed, warnings = run("tutorial", tmp_path)
    assert printed == {"then": "100", "totals": "{'ann': 150, 'bob': 7}", "refused": "the account is closed 0"}
    assert re.search(r"tutorial.txt:\d+: DeprecationWarning: context.once", warnings)


@pytest.mark.slow
@pytest.mark.cpu_max_s(12)
def test_the_testing_guide_passes_with_its_golden_file(tmp_path):
    shutil.copy(PROGRAMS / "testing.txt", tmp_path / "test_guide.py")
    (tmp_path / "golden").mkdir()
    shutil.copy(PROGRAMS / "pool.json", tmp_path / "golden")
    options = ["-q", "-p", "no:cacheprovider", "-p", "no:asyncio", "-p", "no:schemathesis", "--sim-seed=1"]
    golden = "test_pools_of_earlier_programs_are_read"
    assert "9 passed" in python(tmp_path, "-m", "pytest", *options, "-k", f"not {golden}").stdout
    # A golden test must fail when its entity gains an event. So it gets the last Pool with the guide's four events.
    (tmp_path / "examples/capacity_service").mkdir(parents=True)
    (tmp_path / "examples/__init__.py").touch()
    for module in ("__init__", "answers", "domain", "entity", "ids"):
        path = f"examples/capacity_service/{module}.py"
        (tmp_path / path).write_text(released_file("0.4.0", path))
    assert "1 passed" in python(tmp_path, "-m", "pytest", *options, "-k", golden).stdout


@pytest.mark.slow
def test_the_program_that_watches_members_sees_a_node_come_and_leave(tmp_path):
    program = re.sub(r"127.0.0.1:908\d", "127.0.0.1:0", (PROGRAMS / "members.txt").read_text())
    lines = python(tmp_path, "-c", program).stdout.splitlines()
    assert "MemberUp: ['n1', 'n2']" in lines
    assert lines[-1] == "MemberLeft: []"


async def test_the_singleton_of_the_operations_page_sweeps(actor_system):
    program = {"__name__": "janitor"}
    source = (PROGRAMS / "singleton.txt").read_text().replace("asyncio.run(main())", "")
    exec(compile(source, "singleton.txt", "exec", dont_inherit=True), program)
    with pytest.warns(DeprecationWarning, match="is deprecated"):  # noqa: PT031
        system = await actor_system(singletons=[program["Janitor"]])
        await asyncio.sleep(1.05)
        assert 9 <= await system.singleton(program["Janitor"]).count() <= 10
        await system.stop()


def code_of(page):
    return re.findall(r"^```(?:python|sh|text)\n.*?^```$", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)


@pytest.mark.slow
@pytest.mark.cpu_max_s(60)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", with_previous(*MANUALS))
def test_a_reader_can_follow_the_manual_of_a_release(tmp_path, release):
    manual, *later = [unpack_release(each, tmp_path / each) / "docs" for each in MANUALS[MANUALS.index(release) :]]
    pages = [page for page in sorted(manual.rglob("*.md")) if f"\n{RUN}\n" in page.read_text(encoding="utf-8")]
    assert len(pages) > 20
    for page in pages:
        # Other tests follow the later and the present pages, which may still have all of that code.
        successors = [docs / page.relative_to(manual) for docs in (*later, DOCS)]
        if not any(each.exists() and {*code_of(page)} <= {*code_of(each)} for each in successors):
            (directory := tmp_path / "-".join(page.relative_to(manual).parts)).mkdir()
            follow(page.read_text(encoding="utf-8"), directory)


def test_the_version_is_shown():
    assert CliRunner().invoke(main, ["--version"]).output.split()[:2] == ["actorkit", actorkit.__version__]


async def test_the_service_port_has_its_former_routes_behind_tokens(tmp_path):
    clients, operators = tmp_path / "clients", tmp_path / "operators"
    clients.write_text("client\n")
    operators.write_text("# operators\noperator\n")

    async def command(*arguments):
        return await asyncio.to_thread(CliRunner().invoke, main, [str(each) for each in arguments])

    async with serving(settings(tmp_path, http_tokens=clients, operator_tokens=operators), token="client") as client:
        address = client.node.http_address
        assert "status 401" in (await command("members", address)).stderr
        members = await command("members", address, "--json", "--token-file", clients)
        assert [member["name"] for member in json.loads(members.stdout)["members"]] == ["n1"]
        assert "DeprecationWarning" in members.stderr
        assert "n1" in (await command("shards", address, "--token-file", operators)).stdout
        async with (
            aiohttp.ClientSession(headers={"Authorization": "Bearer client"}) as session,
            session.get(f"{client.base}/metrics") as metrics,
        ):
            assert 'problem="unauthenticated",route="/cluster/members",status="401"} 1.0' in await metrics.text()
        assert "status 401" in (await command("drain", address, "--token-file", clients)).stderr
        assert not client.node.leave_requested.is_set()
        assert (await command("drain", address, "--token-file", operators, "--no-wait")).exit_code == 0
        assert client.node.leave_requested.is_set()


@pytest.mark.slow
def test_a_node_starts_with_former_options_and_is_drained_by_its_address(tmp_path):
    (tmp_path / "tokens").write_text("operator\n")
    (tmp_path / "node.toml").write_text('seeds = ["127.0.0.1:0"]\nsecret-file = "tokens"\n')
    options = ["--http", "127.0.0.1:0", "--config", "node.toml", "--operator-tokens", "tokens", "--shards", "2"]
    with started([sys.executable, "-m", "examples.capacity_service", "node", *options], tmp_path) as node:
        url = node.stdout.readline().split()[-1]
        assert "has stopped" in finished([*ACTORKIT, "drain", url, "--token-file", "tokens"], tmp_path).stdout
        log = node.communicate(timeout=60)[1]
    assert node.returncode == 0
    assert all(f"DeprecationWarning: {flag} is" in log for flag in ("--seeds", "--secret-file", "--operator-tokens"))
