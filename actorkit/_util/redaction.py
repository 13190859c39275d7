"""Removes passwords from database URLs before they are shown."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["redact"]

_PARAMETER: Final = re.compile(r"(?:password|pwd)\s*=", re.IGNORECASE)
_SCHEME: Final = re.compile(r"""[\s"']*(?:\w+[= ]["']?)?[\w+:]*?:/+""")
_PORTS: Final = re.compile(r"(?:(?:\[[^\]]*\]|[^:,]*)(?::\d*)?(?:,|$))*")


def redact(url: str) -> str:
    """Returns a URL or a ``key=value`` connection string with ``***`` in place of its password.

    The text may be malformed, so that the end of the password is unknown. Everything that may belong to the password
    is hidden: up to the last ``@``, and all that follows ``password=``.
    """
    parameter = _PARAMETER.search(url)
    end = parameter.end() if parameter else len(url)
    tail = "***" if parameter else ""
    scheme = _SCHEME.match(url)
    start = scheme.end() if scheme else 0
    colon, at = url.find(":", start, end), url.rfind("@")
    if colon < 0 or (scheme and scheme.group().endswith("///")):
        return url[:end] + tail
    if at > colon:
        return f"{url[:colon]}:***" + (url[at:end] + tail if at < end else "")
    hosts = re.split(r"[/?]", url[max(start, at + 1) : end])[0]
    # Without an @, something other than a port after the colon may be the password of a URL that was cut off.
    return url[:end] + tail if not scheme or _PORTS.fullmatch(hosts) else f"{url[:colon]}:***"
