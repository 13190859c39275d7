"""Renders the results as pages. Every figure comes from the results, and no sentence assumes an outcome.

Each section has a module, and ``cells.py`` has what they share.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from bench.compare.environments import ROOT
from bench.compare.figures import Results, measured
from bench.compare.page.advantages import advantages_section
from bench.compare.page.cells import GENERATED
from bench.compare.page.groups import group_section, large_section, recovery_section
from bench.compare.page.jobs import jobs_section
from bench.compare.page.method import machine_section, method_blocks
from bench.compare.page.readme import with_figures
from bench.compare.page.scale import scale_section, with_estimates
from bench.compare.page.service import service_section
from bench.compare.page.standby import standby_headline, standby_section
from bench.compare.page.summary import summary_section
from bench.compare.page.transfers import transfers_section
from bench.report.section import section

README = "README.md"
PAGE = "docs/benchmarks.md"
PLANNING_PAGE = "docs/explanation/capacity-planning.md"
METHOD_PAGE = "bench/compare/README.md"
REPORT_PAGE = "bench/report/README.md"
INTRODUCTION = f"""\
{GENERATED}

# Benchmarks against other systems

This page compares actorkit with other ways to make commands and workflows durable. Every system replies only after its
write is synced to disk. actorkit's authors wrote all the programs, and ran them on one machine.
A virtual machine's speed can differ by a factor of two between runs, so compare only figures that were measured
side by side.
[The method and the settings](../bench/compare/README.md) have a page of their own.
[The other benchmarks](../bench/README.md) measure actorkit's features one by one, and
[a further page](../bench/report/README.md) repeats a published comparison of Ray with plain Python."""


REPEAT = """\
## Repeat the measurements

```sh
make compare                                # installs the peers into build/compare, measures, and rewrites this page
make compare COMPARE_ARGS=service           # measures the capacity service, and also rewrites the README's table
make compare COMPARE_ARGS=standby           # measures the capacity service with a synchronous standby
make compare COMPARE_ARGS=scale             # measures one, three and six nodes, for the page on capacity planning
make compare COMPARE_ARGS="jobs pekko"      # measures only these again, and keeps the other results
make compare COMPARE_ARGS=--quick           # a smoke run, written to build/compare/quick
make compare COMPARE_ARGS=--render          # rewrites this page from the stored results
```

Pekko needs a JDK and Maven on the `PATH`. Everything else comes from PyPI and conda-forge. The databases are kept in
`/var/tmp` during the run; `--data` names another directory.
[results.json](../bench/compare/results.json) has the figures of every round."""


def _after_headline(results: Results) -> Iterator[str]:
    if "distances" in results.get("standby", {}):
        yield from standby_headline(results["standby"])


def _blocks(results: Results, images: Path) -> Iterator[str]:
    yield INTRODUCTION
    if "distances" in results.get("service", {}):
        yield from service_section(results["service"], _after_headline(results))
    if "distances" in results.get("standby", {}):
        yield from standby_section(results["standby"])
    if "distances" in results.get("scale", {}):
        yield from scale_section(results["scale"])
    yield from summary_section(results)
    yield from group_section(
        results,
        images,
        "commands",
        "Commands",
        "A command takes units from a stock, or is rejected if too few are left. It stores one event, and replies "
        "after the commit. Peak throughput is measured inside the program, with {in_flight:,} calls in flight. The "
        "latency runs use {entities:,} entities and no keys. In the loads with keys, every command has a new random "
        "idempotency key. The loads with 64 callers and with one are closer to a service's. There each caller has an "
        "entity of its own, and few commands can share a commit. "
        "[The setups differ](../bench/compare/README.md#how-the-setups-differ) in what they store.",
    )
    if "peak" in results.get("large", {}):
        yield from large_section(results["large"])
    yield from group_section(
        results,
        images,
        "http",
        "Commands over HTTP",
        "The same command runs behind a FastAPI route. Peak throughput is measured by the driver, over {in_flight:,} "
        "connections.",
    )
    yield from group_section(
        results,
        images,
        "workflows",
        "Workflows",
        "A workflow runs three steps in sequence, and stores each step's result before the next step starts. The steps "
        "only add to a number, so the figures show each engine's overhead. Peak throughput is measured inside the "
        "program, with {in_flight:,} runs at once. Temporal runs on its development server, which gets fewer runs at "
        "once because more would overload it. Its figures do not show what a production cluster can do.",
    )
    if "cases" in results.get("transfers", {}):
        yield from transfers_section(results["transfers"])
    if "systems" in results.get("jobs", {}):
        yield from jobs_section(results["jobs"])
    if rows := measured(results):
        yield from recovery_section(rows, images)
    yield from advantages_section(results)
    if rows:
        yield from machine_section(rows)
    yield REPEAT


def write_page(results: Results, root: Path) -> Path:
    """Writes the pages and their plots below ``root``, as they lie in the repository. Returns the main page's path."""
    images = root / "docs/images"
    images.mkdir(parents=True, exist_ok=True)
    pages = {PAGE: _blocks(results, images), METHOD_PAGE: method_blocks(results)}
    pages[PLANNING_PAGE] = iter([with_estimates((ROOT / PLANNING_PAGE).read_text(), results)])
    if "figures" in results.get("report", {}):
        report = results["report"]
        origin = "Measured on {date} with actorkit {release} at commit {commit}.".format(**report["machine"])
        pages[REPORT_PAGE] = iter([GENERATED, section(report["figures"], images, "../../docs/images").rstrip(), origin])
    if "distances" in results.get("service", {}):
        pages[README] = iter([with_figures((ROOT / README).read_text(), results)])
    for name, blocks in pages.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("\n\n".join(blocks).rstrip() + "\n")
    return root / PAGE
