"""Each built-in store keeps the last snapshot of other code."""

from random import Random
from types import SimpleNamespace

import pytest

from actorkit import State
from actorkit._node.assembly import store_for
from actorkit.persistence.recovering.snapshots import encode_snapshot


def snapshot_by(code, sequence):
    entity_type = SimpleNamespace(
        cls=SimpleNamespace(__checks_snapshots__=False), code=SimpleNamespace(snapshot_identity=code * 16)
    )
    return encode_snapshot(entity_type, "pool/a", sequence, 1, bytes(16), State())


@pytest.fixture(params=["memory", "sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
def url(request, tmp_path):
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        return f"{server.url}&schema={server.new_schema()}"
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    return "memory://"


async def test_generated_saves_keep_the_newest_of_their_code_and_the_last_of_another(url, sim_seed):
    random = Random(sim_seed)
    store = store_for(url)
    await store.open(4)
    codes = {}
    try:
        for number in range(60):
            code = random.choice([b"a", b"a", b"\n", b"\0"])
            sequence = number + random.randint(1, 6)
            await store.save_snapshot(snapshot_by(code, sequence), keep=2)
            codes.pop(sequence, None)
            codes[sequence] = code
            own = sorted(each for each in codes if codes[each] == code)
            others = [each for each in codes if codes[each] != code]
            codes = {each: codes[each] for each in codes if each in own[-2:] + others[-1:]}
            expected = [snapshot_by(codes[each], each) for each in sorted(codes, reverse=True)]
            assert await store.load_snapshots("pool/a", limit=9) == expected
    finally:
        await store.close()
