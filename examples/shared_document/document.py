"""The live document: one ``pycrdt.Doc`` in the cluster for each id."""

from datetime import timedelta

import pycrdt

from actorkit import Rejected, ShardedActor, command, query
from examples.shared_document.edits import EditLog

MERGE_AFTER_EDITS = 200
DOCUMENT_MAX_BYTES = 500_000
"""A merged document is one event, so it must stay below the journal's ``payload_max_bytes``."""


class Document(ShardedActor, name="document", idle=timedelta(minutes=5)):
    async def started(self) -> None:
        self.log = self.system.get(EditLog, self.entity_id)
        self._forget()

    @command
    async def edit(self, update: bytes) -> None:
        """Returns once the edit is saved."""
        await self._catch_up()
        if sum(map(len, self.saved)) + len(update) > DOCUMENT_MAX_BYTES:
            raise Rejected(f"The document would exceed {DOCUMENT_MAX_BYTES:,} bytes.")
        try:
            self.doc.apply_update(update)
            await self.log.append(update)
        except ValueError as error:
            self._forget()
            raise Rejected("This is not a Yjs update.") from error
        except BaseException:
            # A client never sends an edit again that the document claims to have, so it must hold only saved ones.
            self._forget()
            raise

    @query
    async def sync(self, client_has: bytes) -> tuple[bytes, bytes]:
        """Takes a client's state vector. Returns the update that the client lacks, and the document's state vector."""
        await self._catch_up()
        try:
            # Unlike the Doc's own updates, the saved ones include edits that wait for an earlier edit.
            lacking = pycrdt.get_update(pycrdt.merge_updates(*self.saved), client_has)
        except ValueError as error:
            raise Rejected("This is not a Yjs state vector.") from error
        return lacking, self.doc.get_state()

    @query
    async def text(self) -> str:
        await self._catch_up()
        return str(self.doc.get("text", type=pycrdt.Text))

    def _forget(self) -> None:
        self.doc = pycrdt.Doc[pycrdt.Text]()
        self.saved: list[bytes] = []
        self.seen = 0

    async def _catch_up(self) -> None:
        """Reads the saved edits that are new to this instance. After a fail-over, its predecessor may still add one."""
        for number, update in (await self.log.after(self.seen)).items():
            self.doc.apply_update(update)
            self.saved.append(update)
            self.seen = number
        if len(self.saved) > MERGE_AFTER_EDITS:
            self.saved = [pycrdt.merge_updates(*self.saved)]
            await self.log.merge(self.saved[0], self.seen)
