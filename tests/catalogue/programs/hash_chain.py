"""A chain of hashes, whose algorithm is a constant that names a function."""

import hashlib
import json

from actorkit import Event, PersistentActor, State, applies, command, published, query

DIGEST = hashlib.sha256


class Recorded(Event):
    item: str
    amount: int


class AuditTrail(State):
    head: str = ""

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        entry = json.dumps({"previous": self.head, "item": event.item, "amount": event.amount}, sort_keys=True)
        self.head = DIGEST(entry.encode()).hexdigest()


class HashChain(PersistentActor[AuditTrail, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.state.head[:12]

    @published
    def summary(self) -> str:
        return self.state.head[:12]


# /// catalogue
# old = "hashlib.sha256"
# new = "hashlib.sha3_256"
# before = "f91461fb1827"
# after = "190a6f423dfb"
# ///
