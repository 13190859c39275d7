"""What travels and what applications read: how one becomes the other."""

import pytest

from actorkit import PersistentActor, published
from actorkit.persistence.declaration import entity_type_of
from actorkit.readmodel.reading.value_versions import value_version_of, versioned
from actorkit.readmodel.replication.tables import ReadModelCounters, Tables
from tests.persistence.actors import AccountState, Put


class Purse(PersistentActor[AccountState, Put], name="purse"):
    @published
    def balance(self) -> int | None:
        return self.state.balance or None


class NewerPurse(PersistentActor[AccountState, Put], name="purse"):
    @published(version=2)
    def balance(self) -> str | None:
        return str(self.state.balance)

    @published
    def cents(self) -> int | None:
        return self.state.balance * 100


class Letter(PersistentActor[AccountState, Put], name="letter"):
    @published
    def text(self) -> str:
        return ""


def tables_of(*classes: type[PersistentActor[AccountState, Put]]) -> Tables:
    tables = Tables(ReadModelCounters())
    for cls in classes:
        tables.add(entity_type_of(cls))
    return tables


@pytest.mark.verifies("P6")
def test_of_a_value_that_does_not_fit_here_nothing_is_shown_rather_than_an_older_one() -> None:
    tables = tables_of(Letter)
    table = tables.get("letter", "text")
    assert table is not None
    for sequence, payload, shown in (
        (1, b"\xa4good", "good"),
        (2, b"\x05", None),
        (3, b"\xa4good", "good"),
        (4, b"", None),
    ):
        tables.take({table.prefix + "p": versioned(value_version_of(sequence, 1), payload)})
        assert table.values.version("p") == sequence
        entry = table.values.entries.get("p")
        assert (None if entry is None else entry.value) == shown


@pytest.mark.parametrize("payload", [b"\xa18", b"\x09", b""], ids=["another type", "the same type", "None"])
def test_what_another_program_publishes_does_not_replace_what_is_known_here(payload: bytes) -> None:
    tables = tables_of(Purse)
    table = tables.get("purse", "balance")
    assert table is not None
    tables.take({table.prefix + "p": versioned(value_version_of(1, 1), b"\x07")})
    for other in tables_of(NewerPurse):
        tables.take({other.prefix + "p": versioned(value_version_of(2, other.published.version), payload)})
    tables.take({"purse/balance/p": versioned(value_version_of(3, 1), payload)})
    assert table.values.entries == {"p": (7, 1)}


def test_what_is_published_has_a_digest_of_its_own_in_whatever_order_it_is_declared() -> None:
    class Card(PersistentActor[AccountState, Put], name="card"):
        @published
        def limit(self) -> int | None:
            return None

    assert tables_of(Purse, Card).views == tables_of(Card, Purse).views
    digests = {tables_of().views, tables_of(Purse).views, tables_of(Purse, Card).views, tables_of(NewerPurse).views}
    assert len(digests) == 4
