"""A migration that a journal may have run never changes, although a shared function generates part of its SQL."""

from hashlib import sha256

from actorkit.journal.postgres.migrations import REVISIONS, STEPS

STEP_DIGESTS = ["3c25497293c0", "e89e800a3907", "ac1c1c518558", "e0d58d6443ed"]
REVISION_DIGESTS = [
    "0665d03408b7",
    "bd9f6416499e",
    "6f32f867f517",
    "7c15a58c220a",
    "75303cd26bcf",
    "85dd2fdad2fa",
    "9a632ff26e1d",
    "150ae0c9ba39",
    "c61114079315",
    "45e1f8ec6b2f",
    "f18dc2719956",
    "b8c650562b3e",
    "f06a3d43d7f6",
    "c9de89c4a30c",
    "49c3a1c9127f",
]


def digests(migrations: tuple[str, ...]) -> list[str]:
    return [sha256(sql.encode()).hexdigest()[:12] for sql in migrations]


def test_existing_migrations_are_unchanged() -> None:
    assert digests(STEPS[: len(STEP_DIGESTS)]) == STEP_DIGESTS
    assert digests(REVISIONS[: len(REVISION_DIGESTS)]) == REVISION_DIGESTS
