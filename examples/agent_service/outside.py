"""The world outside of the journal. A folder stands in for a payment provider and a mail server."""

import os
from pathlib import Path

from actorkit import dependency, inject, step, step_key


@dependency
def outbox() -> Path:
    folder = Path(os.environ.get("AGENT_OUTBOX", "agent-outbox"))
    folder.mkdir(parents=True, exist_ok=True)
    return folder


@step
def send(kind: str, text: str, folder: Path = inject(outbox)) -> None:
    """A plain def, so it runs in a thread. A repeated attempt has the same key, and writes the same file."""
    (folder / f"{kind}-{step_key()}.txt").write_text(text, encoding="utf-8")
