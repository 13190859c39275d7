"""The document actor against the clients' own documents, on virtual time and in a simulated cluster."""

import asyncio
from contextlib import suppress

import pycrdt
import pytest

from actorkit import Rejected
from actorkit.errors import OutcomeUnknown, Overloaded, Unavailable
from examples.shared_document.document import DOCUMENT_MAX_BYTES, MERGE_AFTER_EDITS, Document
from examples.shared_document.edits import EditLog


class Editor:
    def __init__(self, number):
        self.doc = pycrdt.Doc(client_id=number)
        self.text = self.doc.get("text", type=pycrdt.Text)

    def type(self, text):
        before = self.doc.get_state()
        self.text += text
        return self.doc.get_update(before)

    async def sync(self, document):
        """Does what y-websocket does when it connects."""
        lacking, state_vector = await document.sync(self.doc.get_state())
        self.doc.apply_update(lacking)
        await document.edit(self.doc.get_update(state_vector))


async def test_a_document_outlasts_its_instance_and_its_edits_are_merged(actor_system):
    system = await actor_system(Document, EditLog)
    document = system.get(Document, "notes")
    ann = Editor(1)
    for number in range(MERGE_AFTER_EDITS + 10):
        await document.edit(ann.type(f"{number} "))
    assert len(await system.get(EditLog, "notes").after(0)) < 20
    await asyncio.sleep(3600)
    assert await document.text() == str(ann.text)


async def test_an_edit_that_waits_for_an_earlier_one_reaches_a_new_client(actor_system):
    system = await actor_system(Document, EditLog)
    document = system.get(Document, "notes")
    ann = Editor(1)
    first = ann.type("first ")
    await document.edit(ann.type("second"))
    bob = Editor(2)
    await bob.sync(document)
    bob.doc.apply_update(first)
    assert str(bob.text) == "first second"


async def test_bad_and_oversized_edits_are_rejected_and_change_nothing(actor_system):
    system = await actor_system(Document, EditLog)
    document = system.get(Document, "notes")
    await document.edit(Editor(1).type("kept"))
    for update in (b"", b"\xff\xff", Editor(2).type("x" * DOCUMENT_MAX_BYTES)):
        with pytest.raises(Rejected):
            await document.edit(update)
    with pytest.raises(Rejected):
        await document.sync(b"\xff\xff")
    assert await document.text() == "kept"


async def test_visitors_store_nothing_and_can_open_a_full_document(actor_system):
    system = await actor_system(Document, EditLog)
    document = system.get(Document, "notes")
    log = system.get(EditLog, "notes")
    await Editor(9).sync(document)
    assert await log.newest() == 0
    for number in (1, 70_000, 3, 2**31):
        author = Editor(number)
        await author.sync(document)
        author.type("abcdefghij" * 30)
        await author.sync(document)
        for place in range(200, 0, -10):
            del author.text[place]
        await author.sync(document)
    assert await document.text() == str(author.text)
    saved = pycrdt.merge_updates(*(await log.after(0)).values())
    await document.edit(author.type("x" * (DOCUMENT_MAX_BYTES - len(saved) - 50)))
    await document.text()
    version = await log.newest()
    for visitor in (author, Editor(4), Editor(5), author):
        await visitor.sync(document)
    assert await log.newest() == version
    with pytest.raises(Rejected, match="exceed"):
        await document.edit(author.type("x" * 100))


async def test_overlapping_edits_count_once(actor_system):
    system = await actor_system(Document, EditLog)
    document = system.get(Document, "notes")
    ann = Editor(1)
    ann.type("x" * (DOCUMENT_MAX_BYTES // 3))
    for _ in range(10):
        ann.type("more")
        await document.edit(ann.doc.get_update())
    assert await document.text() == str(ann.text)
    saved = await system.get(EditLog, "notes").after(0)
    assert sum(map(len, saved.values())) <= DOCUMENT_MAX_BYTES


@pytest.mark.thorough
async def test_no_edit_is_lost_in_a_swarm_of_faults(simulated_cluster):
    cluster = await simulated_cluster(Document, EditLog, nodes=3, swarm_s=20.0)
    editors = [Editor(number) for number in (1, 2, 3)]

    async def write(editor):
        document = cluster.client(f"editor-{editor.doc.client_id}").get(Document, "notes")
        is_synced = True
        for number in range(40):
            update = editor.type(f"{editor.doc.client_id}-{number} ")
            was_synced = is_synced
            is_synced = False
            with suppress(OutcomeUnknown, Overloaded, Unavailable):
                if was_synced:
                    await document.edit(update)
                else:
                    await editor.sync(document)
                is_synced = True
            await asyncio.sleep(0.5)
        if not is_synced:
            await cluster.surely(lambda: editor.sync(document))

    await asyncio.gather(*map(write, editors))
    await cluster.heal()
    text = await cluster.surely(cluster.get(Document, "notes").text)
    assert sorted(text.split()) == sorted(f"{editor}-{number}" for editor in (1, 2, 3) for number in range(40))
