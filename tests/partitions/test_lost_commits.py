"""A partition that is restored alone is refused until an operator accepts the loss."""

import pytest

from actorkit.errors import JournalUnavailable
from actorkit.journal.records import Sending, Settlement
from tests.partitions.life_cycle import (
    created,
    dump,
    eventually,
    fails,
    id_in,
    load,
    on,
    opened,
    succeeds,
    write,
)
from tests.replication.pair import running_pair, sql
from tests.support.partitions import create_journal, schema_urls

pytestmark = pytest.mark.slow


@pytest.mark.heavy
@pytest.mark.parametrize(("written", "restored", "named"), [(1, [1], 1), (0, [0], 0), (1, [0, 1], 0)])
async def test_a_restored_dump_is_refused_at_the_start(postgres, written, restored, named):
    urls = created(postgres, postgres, postgres)
    dumps = {urls[number]: await dump(postgres, urls[number]) for number in restored}
    async with opened(urls[0]) as store:
        await write(store, written)
    for url, text in dumps.items():
        await load(postgres, url, text)
    for name in ("check", "partitions"):
        assert f"partition {named}, which has lost commits" in await fails(name, urls[0])
    await fails("accept-loss", urls[0], named)
    await succeeds("accept-loss", urls[0], named, "--yes")
    await succeeds("check", urls[0])
    await load(postgres, urls[named], dumps[urls[named]])
    assert "lost commits" in await fails("check", urls[0])


@pytest.mark.parametrize("number", [0, 1])
async def test_a_running_process_refuses_a_restored_dump(postgres, number):
    urls = created(postgres, postgres)
    text = await dump(postgres, urls[number])
    async with opened(urls[0]) as running:
        await running.status()
        async with opened(urls[0]) as other:
            await write(other, number)
        await load(postgres, urls[number], text)
        with pytest.raises(JournalUnavailable, match=f"partition {number}, which has lost commits"):
            await write(running, number)
        await succeeds("accept-loss", urls[0], number, "--yes")
        assert await eventually(lambda: write(running, number)) == 1
        assert running.generation > 1


@pytest.mark.heavy
@pytest.mark.parametrize("number", [pytest.param(0, marks=pytest.mark.long), 1])
async def test_a_server_that_was_promoted_at_an_earlier_point_is_refused(postgres, number):
    with running_pair() as pair:
        urls = schema_urls(postgres, 2)
        urls[number] = on(pair.primary, urls[number]).replace("&user", f",{pair.standby.directory}&user")
        async with opened(create_journal(urls, shards=2)) as running:
            await pair.replayed()
            pair.standby.stop()
            async with opened(urls[0]) as other:
                await write(other, number)
            pair.primary.stop()
            pair.standby.start()
            await sql(pair.standby, "SELECT pg_promote()")
            with pytest.raises(JournalUnavailable, match=f"partition {number}, which has lost commits"):
                await running.read_log(number, after=0, limit=1)
            assert await running.read_log(1 - number, after=0, limit=1) == []
            assert "lost commits" in await fails("check", urls[0])
            pair.standby.stop()
            pair.primary.start()
            assert await eventually(lambda: write(running, number)) == 2


async def test_a_message_that_reuses_a_lost_number_is_delivered(postgres):
    urls = created(postgres, postgres)
    text = await dump(postgres, urls[1])

    async def send_and_handle():
        async with opened(urls[0]) as store:
            position = await write(store, 1, sends=(Sending(f"purse/{id_in(0)}", b"call"),))
            await write(store, 0, settles=Settlement(f"purse/{id_in(1)}", position << 12))
            return position

    lost = await send_and_handle()
    await load(postgres, urls[1], text)
    await succeeds("accept-loss", urls[0], 1, "--yes")
    assert await send_and_handle() == lost
