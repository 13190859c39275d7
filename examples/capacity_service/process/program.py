"""Records how the user started the service: as ``actorkit demo``, or as a module in a clone."""

import re
import shlex
import sys
from typing import Final, NamedTuple

_PASSWORD: Final = re.compile(r"(?<=://)([^/:]*:).*(?=@)|([?&]\w*password=)[^&]*")


def without_secret(variable: str, value: str) -> str:
    """Return the value of an environment variable to show. Nodes read their secrets from files and URLs."""
    if variable.endswith(("PASSWORD", "SECRET", "TOKEN")):
        return "***"
    return _PASSWORD.sub(r"\1\2***", value)


class Program(NamedTuple):
    """The command that starts the service, for help texts, hints and child processes."""

    name: str
    """The command as help texts show it."""
    command: tuple[str, ...]
    """The same command with a full path, which also works in a terminal without the virtual environment."""
    error_prefix: str

    def hint(self, *arguments: str) -> str:
        """Return a command line to copy, with ``***`` in place of the passwords in URLs."""
        shown = (_PASSWORD.sub(r"\1\2***", argument) for argument in arguments)
        return shlex.join([*self.command, *shown])


IN_A_CLONE: Final = Program(
    name="python -m examples.capacity_service",
    command=(sys.executable, "-m", "examples.capacity_service"),
    error_prefix="capacity_service",
)
