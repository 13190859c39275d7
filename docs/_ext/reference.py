"""Writes the generated pages of docs/reference. ``make reference`` runs it, and ``make check`` adds ``--check``."""

import sys
from pathlib import Path

from docs._ext import api, cli, log_events, metrics, settings

FOLDER = Path(__file__).parents[1] / "reference"
MARK = "<!-- `make reference` generates the rest. -->"
_GENERATORS = {
    "api.md": api.markdown,
    "cli.md": cli.markdown,
    "log-events.md": log_events.markdown,
    "metrics.md": metrics.markdown,
    "settings.md": settings.markdown,
}


def pages(folder: Path) -> dict[Path, str]:
    """Return what each page must contain. The text above its mark is written by hand."""
    texts = {folder / "api" / f"{name}.md": f"{MARK}\n\n{text}\n" for name, text in api.pages().items()}
    for name, generate in _GENERATORS.items():
        head, mark, _ = (folder / name).read_text(encoding="utf-8").partition(MARK)
        if not mark:
            raise SystemExit(f"{folder / name} has lost the line {MARK}. Put it back.")
        texts[folder / name] = f"{head}{MARK}\n\n{generate()}\n"
    return texts


def update(folder: Path, texts: dict[Path, str], *, writes: bool) -> list[Path]:
    """Return the pages that are missing, outdated or left over, and correct them if ``writes`` is set."""
    left_over = sorted(set(folder.glob("api/*")) - texts.keys())
    stale = [page for page, text in texts.items() if not page.exists() or page.read_text(encoding="utf-8") != text]
    if writes:
        (folder / "api").mkdir(exist_ok=True)
        for page in left_over:
            page.unlink()
        for page in stale:
            page.write_text(texts[page], encoding="utf-8", newline="\n")
    return [*stale, *left_over]


def main(arguments: list[str]) -> None:
    if arguments not in ([], ["--check"]):
        raise SystemExit("Usage: python -m docs._ext.reference [--check]")
    differing = update(FOLDER, pages(FOLDER), writes=not arguments)
    if differing and arguments:
        names = ", ".join(str(page.relative_to(FOLDER)) for page in differing)
        raise SystemExit(f"These pages of docs/reference differ from the code: {names}. Run `make reference`.")


if __name__ == "__main__":
    main(sys.argv[1:])
