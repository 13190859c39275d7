"""The entity that saves a document. It treats Yjs updates as opaque bytes."""

from actorkit import Event, PersistentActor, State, applies, command, field, query


class Edited(Event, name="document.edited"):
    update: bytes


class Merged(Event, name="document.merged"):
    """One update replaces the edits up to the number ``through``."""

    update: bytes
    through: int


class Updates(State):
    edits: int = 0
    by_number: dict[int, bytes] = field(default_factory=dict[int, bytes])

    @applies(Edited)
    def edited(self, event: Edited) -> None:
        self.edits += 1
        self.by_number[self.edits] = event.update

    @applies(Merged)
    def merged(self, event: Merged) -> None:
        later = {number: update for number, update in self.by_number.items() if number > event.through}
        self.by_number = {event.through: event.update, **later}


class EditLog(PersistentActor[Updates, Edited | Merged], name="document.log"):
    """Updates may be applied twice and in any order. So two overlapping writers lose nothing, and need no fence."""

    @command
    def append(self, update: bytes) -> None:
        self.emit(Edited(update))

    @command
    def merge(self, update: bytes, through: int) -> None:
        self.emit(Merged(update, through))

    @query
    def after(self, seen: int) -> dict[int, bytes]:
        return {number: update for number, update in self.state.by_number.items() if number > seen}

    @query
    def newest(self) -> int:
        return self.version
