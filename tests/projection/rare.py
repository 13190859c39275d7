"""A journal in which few records are of the projected entity type, and a table of that type."""

from collections import Counter

from msgspec.structs import replace

from actorkit.journal.protocols import Append, NewEvent
from actorkit.journal.records import Appended
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.records import Metadata, encode_metadata
from actorkit.projection import Table, key, on
from tests.projection.boxes import Box, Put

BOX = entity_type_of(Box).name
METADATA = encode_metadata(Metadata("0123456789abcdef", "put"))


class Trail(Table, name="rare_trail", entity=Box):
    """Shows which events have arrived, and in which order."""

    id: str = key()
    numbers: str = ""

    @on(Put)
    def put(self, event: Put) -> None:
        self.numbers += f"{event.number} "


class Writer:
    """Appends to a store whose shards have epoch 1, and models ``Trail``. An entity's id is a number."""

    def __init__(self, store):
        self.store = store
        self.trails = {}
        self.sequences = Counter()
        self.count = 0

    async def write(self, records):
        """Takes the entity type, the id and the event type of each record. Without an event type, it is an outcome."""
        appends = []
        for type, id, event in records:
            self.count += 1
            stream = f"{type}/{id}"
            append = Append(id % self.store.shards, 1, stream, self.sequences[stream], (), self.count, METADATA)
            if event:
                payload = entity_type_of(Box).codec.encode(Put(self.count))[0]
                appends.append(replace(append, events=(NewEvent(event, 1, payload),)))
                self.sequences[stream] += 1
            else:
                appends.append(replace(append, key=str(self.count), outcome=b"refused"))
            if (type, event) == (BOX, Put.event_name):
                self.trails[str(id)] = self.trails.get(str(id), "") + f"{self.count} "
        for result in await self.store.append(appends):
            assert isinstance(result, Appended), result


def sparse(count, every=100):
    """Returns records of other entities, among which one in ``every`` is of a box."""
    records = [("crowd", number, "Came") for number in range(count)]
    for number in range(0, count, every):
        records[number] = (BOX, number // every % 7, Put.event_name)
    return records
