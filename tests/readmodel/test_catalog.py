"""The shards as one node knows them: which document is the newest one, and what is believed of it."""

from actorkit.readmodel.reading.value_versions import value_version_of, versioned
from actorkit.readmodel.replication.catalog import Catalog
from actorkit.readmodel.replication.documents import NOTHING, Document, Update
from actorkit.readmodel.replication.messages import DocumentVersion

ENTRY = {"pool/free/p": versioned(value_version_of(1, 1), b"\x07")}


def update_of(epoch: int, views: int = 0) -> Update:
    update = Document(0, epoch, ENTRY, position=1, views=views).missing(NOTHING)
    assert update is not None
    return update


def test_the_document_of_a_newer_activation_counts() -> None:
    catalog = Catalog(1, owned_since=lambda shard: 6)
    assert catalog.take(update_of(5)) == ENTRY
    assert catalog.begin(0, 6, 1)
    assert catalog.take(update_of(5)) == {}
    assert catalog.written_here(0) is not None
    assert catalog.take(update_of(7)) == {}, "it holds nothing new"
    assert catalog.written_here(0) is None
    assert not catalog.begin(0, 6, 1)


def test_the_catalog_is_reloading_until_each_shard_that_had_values_is_read_again() -> None:
    catalog = Catalog(3, owned_since=lambda shard: 6)
    for shard in range(3):
        catalog.taken_over(shard, 5, generation=1)
    for shard in (0, 1):
        catalog.put(shard, *next(iter(ENTRY.items())))
    assert not catalog.is_reloading
    for shard in range(3):
        catalog.taken_over(shard, 6, generation=2)
    for shard in (0, 1):
        assert catalog.is_reloading
        catalog.begin(shard, 6, 1)
    assert not catalog.is_reloading


def test_a_position_says_nothing_of_views_that_its_writer_did_not_know() -> None:
    for views, values, position in ((7, ENTRY, 1), (8, {}, None)):
        catalog = Catalog(1, owned_since=lambda shard: 0, views=views)
        assert catalog.take(update_of(6, views=7)) == values
        assert catalog.position(0) == position


def test_what_is_of_another_version_of_the_program_is_passed_on_by_a_new_owner() -> None:
    newer = {
        "pool/free/p": versioned(value_version_of(1, 2), b"\x08"),
        "card/limit/c/1": versioned(value_version_of(3, 1), b"\x09"),
    }
    catalog = Catalog(1, owned_since=lambda shard: 6)
    for key, data in newer.items():
        catalog.put(0, key, data)
    assert not catalog.put(0, *next(iter(ENTRY.items()))), "it is older"
    catalog.begin(0, 6, 1)
    reader = Catalog(1, owned_since=lambda shard: 0)
    update = catalog.missing(0, NOTHING)
    assert update is not None
    assert reader.take(update) == newer


def test_an_age_holds_once_what_it_was_said_of_has_arrived() -> None:
    catalog = Catalog(1, owned_since=lambda shard: 0)
    update = update_of(6)
    state = DocumentVersion(0, 6, update.rotation, update.last, 500)
    assert catalog.note_peer_version(state, 10.0, 10.1, 2.0), "nothing is here"
    assert catalog.age_s(0, 12.0) == float("inf")
    catalog.take(update)
    assert catalog.age_s(0, 12.0) == 2.5


def test_a_copy_that_has_waited_behind_others_is_as_young_as_its_last_report() -> None:
    catalog = Catalog(1, owned_since=lambda shard: 0)
    update = update_of(6)
    from_owner = DocumentVersion(0, 6, update.rotation, update.last, 0)
    from_slow_peer = DocumentVersion(0, 6, update.rotation, update.last, 9_000)
    catalog.note_peer_version(from_owner, 10.0, 10.0, 2.0)
    catalog.note_peer_version(from_owner, 35.0, 35.0, 2.0)
    catalog.note_peer_version(from_slow_peer, 35.25, 35.25, 2.0)
    catalog.take(update)
    assert catalog.age_s(0, 35.5) == 0.5


def test_what_is_on_its_way_is_asked_for_only_when_it_is_late() -> None:
    catalog = Catalog(1, owned_since=lambda shard: 0)
    update = update_of(6)
    catalog.take(update)
    newer = [DocumentVersion(0, 6, update.rotation, update.last + number, 0) for number in (1, 2)]
    assert not catalog.note_peer_version(newer[0], 10.0, 10.0, 2.0)
    assert not catalog.note_peer_version(newer[1], 11.0, 11.0, 2.0)
    assert catalog.note_peer_version(newer[1], 12.0, 12.0, 2.0)


def test_keys_and_bytes_are_those_of_the_newest_values() -> None:
    catalog = Catalog(2, owned_since=lambda shard: 0)
    for sequence in (1, 3, 2):
        catalog.put(1, "a/b/c", versioned(value_version_of(sequence, 1), bytes(sequence)))
    assert (catalog.keys, catalog.size_bytes) == (1, 5 + 10 + 3)
