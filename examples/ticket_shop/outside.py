"""What is outside of the shop, and fake: a payment provider and a mail service, each with a file of its own.

Like real ones they remember the key of what they have done, so that who asks twice gets it once.
"""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path

from actorkit import Rejected

__all__ = ["BANK", "MAIL", "charge", "done", "refund", "send_mail"]

BANK, MAIL = Path("bank.db"), Path("mail.db")
SLOW_S = 5


async def charge(card: str, cents: int, *, key: str) -> str:
    """Takes money, and returns the receipt. Of the card ``slow`` it is taken 5 s before anybody hears of it."""
    if card == "declined":
        raise Rejected("the card was declined")
    is_new = await asyncio.to_thread(_do_once, BANK, key, f"charged {cents}")
    if is_new and card == "slow":
        await asyncio.sleep(SLOW_S)
    return key[:8]


async def refund(receipt: str, *, key: str) -> None:
    await asyncio.to_thread(_do_once, BANK, key, f"refunded {receipt}")


async def send_mail(to: str, text: str, *, key: str) -> None:
    await asyncio.to_thread(_do_once, MAIL, key, f"to {to}: {text}")


def done(file: Path) -> list[str]:
    """All that the provider of this file has done."""
    with closing(_open(file)) as provider:
        return [what for (what,) in provider.execute("SELECT what FROM done ORDER BY rowid")]


def _do_once(file: Path, key: str, what: str) -> bool:
    with closing(_open(file)) as provider, provider:
        return provider.execute("INSERT OR IGNORE INTO done VALUES (?, ?)", (key, what)).rowcount == 1


def _open(file: Path) -> sqlite3.Connection:
    provider = sqlite3.connect(file, timeout=1)
    provider.execute("CREATE TABLE IF NOT EXISTS done (key TEXT PRIMARY KEY, what TEXT)")
    return provider
