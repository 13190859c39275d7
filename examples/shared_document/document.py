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
        try:
            if self._apply(update):
                self._check_size(update)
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

    def _apply(self, update: bytes) -> bool:
        """Returns False if the update changes nothing. At each connect, a client repeats all deletions."""
        self.has_changed = False
        self.doc.apply_update(update)
        if self.has_changed:
            return True
        # An edit that waits for an earlier edit changes nothing yet.
        return pycrdt.merge_updates(*self.saved, update) != pycrdt.merge_updates(*self.saved)

    def _note_change(self, _: pycrdt.TransactionEvent) -> None:
        self.has_changed = True

    def _check_size(self, update: bytes) -> None:
        # Updates may overlap, so their sum only tells when the merged size is worth computing.
        may_exceed = sum(map(len, self.saved)) + len(update) > DOCUMENT_MAX_BYTES
        if may_exceed and len(pycrdt.merge_updates(*self.saved, update)) > DOCUMENT_MAX_BYTES:
            raise Rejected(f"The document would exceed {DOCUMENT_MAX_BYTES:,} bytes.")

    def _forget(self) -> None:
        self.doc = pycrdt.Doc[pycrdt.Text]()
        self.doc.observe(self._note_change)
        self.saved: list[bytes] = []
        self.seen = 0

    async def _catch_up(self) -> None:
        """Reads the saved edits that are new to this instance. After a fail-over, its predecessor may still add one."""
        for number, update in (await self.log.after(self.seen)).items():
            self.doc.apply_update(update)
            self.saved.append(update)
            self.seen = number
        is_large = len(self.saved) > 1 and sum(map(len, self.saved)) > DOCUMENT_MAX_BYTES
        if is_large or len(self.saved) > MERGE_AFTER_EDITS:
            self.saved = [pycrdt.merge_updates(*self.saved)]
            await self.log.merge(self.saved[0], self.seen)
