"""Reads the files of tokens, as people save them."""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import Final

__all__ = ["read_text"]

FILE_MAX_BYTES: Final = 16 << 20


def read_text(file: Path) -> str:
    """Reads UTF-8 with or without a byte-order mark, or UTF-16 with one, as Windows PowerShell writes it.

    All line ends become ``\\n``. Raises ``OSError``, and ``ValueError`` for a file that is too large or is not text.
    """
    with file.open("rb") as opened:
        data = opened.read(FILE_MAX_BYTES + 1)
    if len(data) > FILE_MAX_BYTES:
        raise ValueError(f"it is larger than the limit of {FILE_MAX_BYTES >> 20} MiB")
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8; save the file as UTF-8") from None
    if "\0" in text:
        raise ValueError("it contains zero bytes; save the file as UTF-8")
    return text.replace("\r\n", "\n").replace("\r", "\n")
