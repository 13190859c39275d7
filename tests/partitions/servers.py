"""The servers of one partition: a primary and a synchronous standby, which can fail over any number of times."""

import asyncio
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.replication.kit import USER
from tests.replication.pair import Pair, running_pair, sql
from tests.support.postgres import PostgresServer


class Servers(Pair):
    """The spare does not run. It is the next standby, so that a former primary can stay as it is."""

    def __init__(self, pair: Pair, spare: PostgresServer) -> None:
        super().__init__(pair.primary, pair.standby)
        self.spare = spare
        self.url = f"postgresql:///postgres?host={','.join(str(each.directory) for each in self.all)}&user=postgres"

    @property
    def all(self) -> list[PostgresServer]:
        return [self.primary, self.standby, self.spare]

    async def promote(self) -> None:
        """Promotes the standby, and gives it a new one. The former primary becomes the spare."""
        self.spare, self.primary, self.standby = self.all
        await self.name_standbys("standby")
        assert await sql(self.primary, "SELECT pg_promote()")
        await asyncio.to_thread(self._clone)
        await self.synchronous()

    def _clone(self) -> None:
        standby, source = self.standby, f"host={self.primary.directory} user=postgres application_name=standby"
        standby.stop()
        shutil.rmtree(standby.data, ignore_errors=True)
        backup = [standby.programs / "pg_basebackup", "-d", self.primary.url, "-D", standby.data]
        subprocess.run([*backup, "--checkpoint=fast", "--no-sync"], check=True, user=USER, cwd=standby.directory)
        subprocess.run(["touch", standby.data / "standby.signal"], check=True, user=USER, cwd=standby.directory)
        standby.options = {**self.primary.options, "primary_conninfo": source}
        standby.start()


@contextmanager
def running_servers() -> Iterator[Servers]:
    """The standby is asynchronous until ``synchronous`` is called."""
    with (
        running_pair() as pair,
        tempfile.TemporaryDirectory(prefix="actorkit-spare-", ignore_cleanup_errors=True) as directory,
    ):
        spare = PostgresServer(Path(directory), is_empty=True)
        try:
            yield Servers(pair, spare)
        finally:
            spare.stop()
