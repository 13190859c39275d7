"""Renders the comparison's two pages for a test."""

from pathlib import Path

from bench.compare.figures import Results
from bench.compare.page import DETAILS_PAGE, write_page


def rendered(results: Results, root: Path) -> tuple[str, str]:
    """The texts of the first page and of the details."""
    first = write_page(results, root).read_text()
    return first, (root / DETAILS_PAGE).read_text()
