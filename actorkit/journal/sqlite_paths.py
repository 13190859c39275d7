"""Finds the file that a ``sqlite:///`` URL means. SQLite creates any file, so stray text would open an empty one."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import PurePath

from actorkit import logs
from actorkit._util.stray_text import has_placeholder, stray_text_in, tidied
from actorkit.errors import ConfigurationError

_log = logs.get_logger("actorkit.journal")


def meant_file(written: str, what: str, decode: Callable[[str], str] = str) -> str:
    """Return the file for the path of a URL. Raise ``ConfigurationError`` if a new file would get stray text.

    A file that exists under the name as it is written holds data, so it is always the result.

    Args:
        written: The path as it stands in the URL.
        what: The database, for messages, such as ``"journal"``.
        decode: Decodes the escapes of the path. Escaped text is never stray.
    """
    # A path may begin with white space or a quote, because the URL's scheme stands before it.
    path = tidied(f"/{written}")[1:]
    if path != written and os.path.lexists(decode(written)):
        _warn(what, decode(written), "white space at its end")
        return decode(written)
    within = PurePath()
    for name in PurePath(path).parts:
        within /= name
        stray = stray_text_in(name)
        if stray is None:
            continue
        if not os.path.lexists(decode(str(within))):
            raise ConfigurationError(
                f"The path in the URL of the {what} has {stray}. It would open a new, empty {what}. Write the path "
                "itself. If the name is meant as it stands, create the file first."
            )
        # The rest of a line does not end in a directory, so one such as "Team #1" is meant.
        if has_placeholder(name) or not os.path.isdir(decode(str(within))):
            _warn(what, decode(path), stray)
    return decode(path)


def _warn(what: str, file: str, stray: str) -> None:
    import structlog

    # A system is built before it starts and configures the log. structlog's default would write to stdout.
    if not structlog.is_configured():
        logs.configure()
    why = f"The name of the {what} has {stray}. It is used as it stands, because it exists."
    _log.warning("journal.odd_file_name", file=repr(file), why=why)
