"""Finds the programs, and reads and applies their edits. It imports none of them."""

import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

PROGRAMS = Path(__file__).with_name("programs")
DECLARATION = "# /// catalogue\n"

CALLS = [(("tea", "rice", "soap", "wine")[number % 4], number * 17 % 40 + 1) for number in range(21)]
"""The arguments of ``record``. The amounts lie between 1 and 40."""
BEFORE_RESTART = 11
"""The number of calls that precede the first restart."""


@dataclass(frozen=True)
class Program:
    name: str
    path: Path
    """The file to edit, relative to the folder of the programs."""
    before: Any
    after: Any
    old: str = ""
    new: str = ""
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def class_name(self) -> str:
        return self.name.title().replace("_", "")

    def is_named_in(self, line: str) -> bool:
        """Return whether a log line or a warning names this program's entity class, module or file."""
        return bool(re.search(rf"\b({self.class_name}|programs[./]{self.name})\b", line))

    def edit(self, folder: Path) -> None:
        """Apply the edit to the copy of the programs in ``folder``."""
        if not self.old:
            return
        file = folder / self.path
        code, marker, declaration = file.read_text().partition(DECLARATION)
        assert code.count(self.old) == 1, f"{self.path} must contain {self.old!r} once"
        file.write_text(code.replace(self.old, self.new) + marker + declaration)


def read_program(name: str, source: Path) -> Program:
    _, marker, comment = source.read_text().partition(DECLARATION)
    assert marker, f"{source} declares no edit"
    lines = comment.partition("# ///")[0].splitlines()
    declared = tomllib.loads("\n".join(line.removeprefix("#") for line in lines))
    edited = source.parent / declared.pop("file", source.name)
    return Program(name, edited.relative_to(PROGRAMS), **declared)


def all_programs() -> list[Program]:
    sources = {file.stem: file for file in PROGRAMS.glob("[!_]*.py")}
    sources |= {file.parent.name: file for file in PROGRAMS.glob("*/__init__.py")}
    return [read_program(name, source) for name, source in sorted(sources.items())]
