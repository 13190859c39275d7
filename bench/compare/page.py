"""Writes the tables between the markers of the pages. Under each table stands the release that it was measured with.

Each part can be measured again on its own, so the tables of one page can be of different releases and machines.
"""

import re
from collections.abc import Callable, Iterable
from pathlib import Path

from bench.compare import tables
from bench.compare.environments import ROOT
from bench.compare.peers import BY_NAME
from bench.compare.tables import Result, Results
lazy from bench.report.section import section

RESULTS = Path(__file__).with_name("results.json")
README = "README.md"
PAGE = "docs/benchmarks.md"
REPORT_PAGE = "bench/report/README.md"
END = "<!-- End of the generated figures. -->"
BUSY_MAX_PERCENT = 20
_BLOCK = re.compile(rf"(<!-- `make compare` generates the figures of (\w+)\. -->).*?{re.escape(END)}", re.DOTALL)


def _listed(phrases: Iterable[str]) -> str:
    return " and ".join(dict.fromkeys(phrases))


def _origin(parts: list[Result]) -> str:
    machines = [part["machine"] for part in parts]
    releases = _listed("{release} (commit {commit})".format_map(machine) for machine in machines)
    hardware = _listed("{cores} cores of {processor}".format_map(machine) for machine in machines)
    text = f"Measured with actorkit {releases}, on {hardware}."
    if any(machine["busy_percent"] > BUSY_MAX_PERCENT for machine in machines):
        text += " **Other work was using the machine** when the measurement began."
    return text


def _setup(results: Results) -> str:
    """The versions and the machine of all measured parts."""
    parts = [result for result in results.values() if "postgres" in result]
    if not parts:
        return "Nothing has been measured."
    versions = {f"PostgreSQL {part['postgres']['server_version']}" for part in parts}
    for part in parts:
        versions |= {f"{name} {version}" for name, version in part["versions"].items() if name != "actorkit"}
    systems = _listed("{system} ({file_system}, {memory_gib} GiB)".format_map(part["machine"]) for part in parts)
    syncs_ms = [part["machine"]["sync_ms"] for part in parts]
    return (
        f"The machine ran {systems}. A disk sync took {min(syncs_ms):.2f} to {max(syncs_ms):.2f} ms.\n"
        f"Versions: {', '.join(sorted(versions, key=str.lower))}."
    )


def _block(name: str, results: Results, folder: Path) -> str:
    """The text between a pair of markers. Pictures go into ``folder``."""
    if name == "setup":
        return _setup(results)
    blocks: dict[str, tuple[Callable[..., str], list[str]]] = {
        "service": (tables.service, ["service"]),
        "standby": (tables.standby, ["standby"]),
        "baskets": (tables.baskets, ["baskets"]),
        "scale": (tables.scale, ["scale"]),
        "commands": (tables.commands, ["actorkit", "pekko", "one-statement"]),
        "workflows": (tables.workflows, ["dbos"]),
        "transfers": (tables.transfers, ["transfers"]),
        "recovery": (tables.recovery, [*BY_NAME]),
        "readme": (tables.readme, ["service", "standby", "baskets"]),
        "report": (lambda report: section(report["figures"], folder), ["report"]),
    }
    render, needed = blocks[name]
    for part in needed:
        problem = results.get(part, {"problem": "has not been measured"}).get("problem")
        if problem:
            reason = " ".join(problem.split()).replace("<", "&lt;").rstrip(".")
            return f"The part `{part}` {reason}."
    parts = [results[part] for part in needed]
    return f"{render(*parts)}\n\n{_origin(parts)}"


def with_figures(text: str, results: Results, folder: Path) -> str:
    """The text of a page in ``folder``, with the figures of these results between its markers."""
    return _BLOCK.sub(lambda found: f"{found[1]}\n\n{_block(found[2], results, folder)}\n\n{END}", text)


def write_pages(results: Results, root: Path) -> list[Path]:
    """Writes the pages below ``root``, as they lie in the repository. Returns their paths."""
    pages = []
    for name in (PAGE, README, REPORT_PAGE):
        page = root / name
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(with_figures((ROOT / name).read_text(), results, page.parent))
        pages.append(page)
    return pages
