"""Hand-offs and views ask whether a shard is quiet. The answer must be exact, and skip the entities that are idle."""

import asyncio

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from actorkit import ActorSystem, atomically
from actorkit.persistence.handling.entity import Entity
from tests.persistence.actors import Account

pytestmark = pytest.mark.thorough

OPERATIONS = ["put", "key", "read", "burst", "transaction", "fail", "passivate", "finish"]


@settings(max_examples=40)
@given(st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from(OPERATIONS), st.integers(0, 8)), max_size=20))
@example([step for operation in OPERATIONS for step in (("a", "finish", 1), ("a", operation, 8))])
def test_the_answer_is_that_of_checking_every_entity(operations):
    async def compare():
        async with ActorSystem("memory://", shards=1) as system:
            memory, replies = system.region.memory, []
            await asyncio.gather(*(system.get(Account, name).balance() for name in "ab"))
            for name, operation, turns in operations:
                account, entity = system.get(Account, name), memory.here.get((Account.entity_type.name, name))
                if operation in ("put", "burst"):
                    replies += [account.put.begin(1) for _ in range(1 if operation == "put" else 20)]
                elif operation == "key":
                    replies.append(account.put.options(idempotency_key="k").begin(1))
                elif operation == "read":
                    replies.append(account.balance.begin())
                elif operation == "transaction":
                    replies.append(asyncio.ensure_future(atomically(account.put(1), system.get(Account, "c").put(1))))
                elif operation == "finish":
                    await asyncio.gather(*replies)
                elif entity is not None and entity.idle:
                    entity.fail() if operation == "fail" else memory.remove(entity)
                for _ in range(turns):
                    busy = [each for each in memory.here.values() if each.gate.answers is not None or each.predecessor]
                    assert system.region.memory.is_quiet(system.region.shards[0]) == (not busy)
                    await asyncio.sleep(0)
            await asyncio.gather(*replies)

    asyncio.run(compare())


async def test_only_entities_that_were_called_since_the_last_check_are_visited(monkeypatch):
    async with ActorSystem("memory://", shards=1) as system:
        await asyncio.gather(*(system.get(Account, str(n)).put(1) for n in range(50)))
        assert system.region.memory.is_quiet(system.region.shards[0])
        visited, idle = [], Entity.idle.fget
        monkeypatch.setattr(Entity, "idle", property(lambda entity: visited.append(entity.pid.id) or idle(entity)))
        reply = system.get(Account, "7").balance.begin()
        assert (system.region.memory.is_quiet(system.region.shards[0]), visited) == (True, ["7"])
        assert await reply == 1
