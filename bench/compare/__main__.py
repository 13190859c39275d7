"""Measures actorkit and its peers into bench/compare/results.json, and writes the tables of docs/benchmarks.md.

``peers.py`` lists the peers for commands and workflows, ``programs/`` has their programs, ``measuring.py`` runs one.
``service/`` measures the capacity service against plain SQL, without a standby and with one.
``scale/`` counts its rate on more nodes, and ``bench/http/baskets.py`` measures its orders of several slots.
``transfers.py`` measures the ways to move money between accounts. ``tables.py`` and ``page.py`` render the results.
"""

import argparse
import json
import subprocess
import sys
import time
import traceback
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from bench.compare import machine
from bench.compare.environments import BUILD, ROOT, NotInstalled
from bench.compare.measuring import Comparison
from bench.compare.page import RESULTS, write_pages
from bench.compare.peers import BY_NAME, PEERS, baseline_of, interpreter
from bench.compare.processes import PeerFailed, kill_with_descendants, scratch
from bench.compare.scale.clock import require_pacer
from bench.compare.scale.measuring import measure_scale
from bench.compare.service.measuring import measure_service, measure_standby
from bench.compare.transfers import measure_transfers
from bench.http.baskets import measure_baskets

REPORT = "report"
REPORT_MAX_S = 1_800
TRANSFERS = "transfers"
SERVICE = "service"
STANDBY = "standby"
BASKETS = "baskets"
SCALE = "scale"
PARTS = [SERVICE, STANDBY, BASKETS, SCALE, *BY_NAME, TRANSFERS, REPORT]
GROUPS = {peer.group: [each.name for each in PEERS if each.group == peer.group] for peer in PEERS}


def _install(part: str) -> None:
    if part == SCALE:
        require_pacer()
    if part in (SERVICE, STANDBY, BASKETS, SCALE, REPORT, TRANSFERS):
        interpreter("actorkit")
        return
    baseline_of(BY_NAME[part]).command()
    BY_NAME[part].command()


def _measure_report(directory: Path, *, quick: bool) -> dict[str, Any]:
    output = directory / "report.json"
    command = [interpreter("actorkit"), "-m", "bench.report", "--output", output, *(["--quick"] if quick else [])]
    with suppress(NotInstalled):  # The report then names Ray as missing.
        command += ["--ray-python", interpreter("ray")]
    process = subprocess.Popen(command, cwd=ROOT)
    try:
        if status := process.wait(REPORT_MAX_S):
            raise PeerFailed(f"the program exited with status {status}")
    finally:
        kill_with_descendants(process)  # After Ctrl-C or a timeout, Ray's processes would stay.
    return {"figures": json.loads(output.read_text())}


def _measure_part(part: str, data: Path, comparison: Comparison, *, quick: bool) -> dict[str, Any]:
    """The part's results, or the reason why there are none."""
    try:
        _install(part)
        if part in BY_NAME:
            return comparison.measure(BY_NAME[part])
        comparison.close()
        measure = {
            SERVICE: measure_service,
            STANDBY: measure_standby,
            BASKETS: measure_baskets,
            SCALE: measure_scale,
            TRANSFERS: measure_transfers,
            REPORT: _measure_report,
        }
        with scratch(data) as directory:
            return {"machine": machine.describe(directory), **measure[part](directory, quick=quick)}
    except NotInstalled as error:
        problem = f"could not be installed: {error}"
    except Exception as error:  # noqa: BLE001 - one peer's failure must not lose the others' results
        traceback.print_exc()
        comparison.close()  # The shared programs may be what failed.
        problem = f"failed: {error}"
    return {"problem": problem.replace(f"{ROOT}/", "")}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.compare", description=__doc__.partition("\n")[0])
    names = [*PARTS, *GROUPS]
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"measure only these: {', '.join(names)}")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--render", action="store_true", help="measure nothing; write the tables from the stored results")
    mode.add_argument("--install", action="store_true", help="measure nothing; install the peers into build/compare")
    parser.add_argument("--quick", action="store_true", help="a smoke run, written to build/compare/quick")
    parser.add_argument("--data", type=Path, default=Path("/var/tmp"), help="the databases' directory (%(default)s)")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.parts if name not in names]:
        parser.error(f"unknown part {unknown[0]!r}; choose from {', '.join(names)}")
    if not arguments.render and (not arguments.data.is_dir() or machine.file_system(arguments.data) == "tmpfs"):
        parser.error(f"{arguments.data} is not a directory on a disk; name one with --data")
    arguments.parts = [part for name in arguments.parts or PARTS for part in GROUPS.get(name, [name])]
    return arguments


def main() -> int:
    arguments = _arguments()
    if arguments.install:
        problems = []
        for part in arguments.parts:
            try:
                _install(part)
            except NotInstalled as error:
                problems.append(f"{part} could not be installed: {error}")
        sys.exit("\n".join(problems) or 0)
    root, file = (BUILD / "quick", BUILD / "quick" / RESULTS.name) if arguments.quick else (ROOT, RESULTS)
    root.mkdir(parents=True, exist_ok=True)
    results = json.loads(file.read_text()) if file.exists() else {}
    parts = [] if arguments.render else arguments.parts
    data = arguments.data.resolve()
    with closing(Comparison(data, quick=arguments.quick)) as comparison:
        for number, part in enumerate(parts, 1):
            print(f"[{number}/{len(parts)}] {part}", flush=True)
            begin_s = time.monotonic()
            results[part] = _measure_part(part, data, comparison, quick=arguments.quick)
            file.write_text(json.dumps(results, indent=1, allow_nan=False) + "\n")
            print(f"    {results[part].get('problem', 'measured')} ({time.monotonic() - begin_s:.0f} s)", flush=True)
    for page in write_pages(results, root):
        print(f"wrote {page.relative_to(ROOT)}")
    return int(any(results[part].get("problem", "").startswith("failed") for part in parts))


if __name__ == "__main__":
    sys.exit(main())
