"""The wallet's page in the docs works as written."""

import asyncio
import json
import re
import shutil
from pathlib import Path

import pytest

from tests.wallet.nodes import node

pytestmark = pytest.mark.thorough

PROJECT = Path(__file__).parent.parent.parent
PAGE = (PROJECT / "docs" / "tutorials" / "wallet.md").read_text()


@pytest.mark.skipif(shutil.which("curl") is None, reason="the page's requests are made with curl")
async def test_the_requests_of_the_page_work_as_written(tmp_path: Path) -> None:
    _, block = re.findall(r"^```sh\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    async with node(f"sqlite:///{tmp_path}/wallet.db", "n1") as client:
        script = block.replace("http://127.0.0.1:8080", client.base).replace("\n", "; echo\n")
        shell = await asyncio.create_subprocess_exec("sh", "-euc", script, stdout=asyncio.subprocess.PIPE)
        async with asyncio.timeout(60):
            printed, _ = await shell.communicate()
    deposited, done, again, now, then, table, paid, snapshot, audit = map(json.loads, printed.decode().splitlines())
    assert (deposited["balance"], now["balance"], then["balance"]) == ("100.00", "70.00", "0.00")
    assert done == again == {"transaction_id": "t-1", "phase": "done"}
    assert [row["transaction_id"] for row in table["transfers"]] == ["t-1"]
    assert paid == {"transaction_id": "p-1", "wallet": "bob", "balance": "25.00"}
    assert snapshot == {"balances": {"ann": "70.00", "bob": "25.00", "eve": "5.00"}, "total": "100.00"}
    assert audit == {"deposited": "100.00", "in_wallets": "100.00", "in_transfers": "0.00", "missing": "0.00"}


def test_the_page_shows_the_code_as_it_is() -> None:
    transaction, workflow, snapshot = re.findall(r"^```py\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    for shown, file in ((transaction, "domain.py"), (workflow, "domain.py"), (snapshot, "audit.py")):
        assert shown in (PROJECT / "examples" / "wallet" / file).read_text()
