"""Customers and a manager who use every call of the service on two scarce pools, and the verdict on their answers.

The simulation and the tests on real nodes share this workload, and differ in how a request reaches a node.
"""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from random import Random
from typing import Any, NamedTuple

from actorkit.persistence.declaration import entity_type_of
from actorkit.testing.checkers import Recorder
from actorkit.testing.checkers.linearizability import check_linearizable
from actorkit.testing.checkers.report import render
from examples.capacity_service.checks.invariants import (
    check_holds_ended,
    check_listed,
    check_moves,
    check_pools,
    expiries,
    pools_of,
)
from examples.capacity_service.checks.model import PoolModel
from examples.capacity_service.entity import Pool
from tests.checkers.journal_audit import audit_journal, check_snapshots

CAPACITY = 12
NIGHTS = ("past", "mon", "tue", "wed", "thu")
"""The slots of a pool that has any. The manager sometimes takes the first out of the sale."""
ROOMS = 7
HOLD_S = 1
PATIENCE_S = 90
FINAL = (200, 400, 404, 409)
OUTCOMES = {
    *("hold ok", "hold insufficient-capacity", "reserve-all ok", "reserve-each ok", "confirm-all ok"),
    *("confirm ok", "confirm reservation-expired", "resize ok", "arrive ok", "arrive insufficient-capacity"),
    *("adjust ok", "adjust version-conflict", "hold pool-closed", "release moved"),
    *("extend ok", "extend reservation-expired", "release spared", "closed by itself", "listed"),
}
"""A run has exercised the service once ``Shop.did`` has all of these."""
SLOT_OUTCOMES = {"other slots ok", "other slots insufficient-capacity", "hold slot-not-found", "one pool twice"}


class Answer(NamedTuple):
    status: int
    """0 if the connection broke."""
    body: Any

    @property
    def code(self):
        if self.status == 200:
            return "ok"
        return self.body["type"].rpartition("/")[2]


class Shop:
    """``send(path, body, key)`` makes one request to any node, and returns an ``Answer``. A GET has no body."""

    def __init__(self, send, seed, pools=("east", "west"), with_slots=()):
        self.with_slots = with_slots
        self._lists = []
        self._soon = None
        """The end of the latest hold, which is a time in the near future by the service's clock."""
        self.pools = pools
        self.recorder = Recorder()
        self.did = Counter()
        """Counts the answers by call and code, such as ``"confirm ok"``."""
        self.failures = []
        """The path and the answer of each attempt that had to be repeated."""
        self.split_orders = []
        """The replies of each order whose holds have different ends, which only a fault may cause."""
        self._send = send
        self._random = Random(seed)
        self._keys = 0
        self._ids = {}
        self._findings = []
        self._listed = None

    async def create_pools(self):
        for pool in self.pools:
            wanted = {"capacity": CAPACITY}
            if pool in self.with_slots:
                wanted = {"slots": dict.fromkeys(NIGHTS, ROOMS)}
            await self._call("pools", {"pool_id": pool, **wanted}, pool, "change", wanted)

    @asynccontextmanager
    async def busy(self, customers=10):
        """Run the workload during the block. At its end, each customer finishes their visit."""
        is_open = True

        async def repeat(work):
            while is_open:
                await work()
                await asyncio.sleep(self._random.uniform(0.02, 0.2))

        async with asyncio.TaskGroup() as tasks:
            for work in [self._manage, self._audit] + [self._visit] * customers:
                tasks.create_task(repeat(work))
            yield
            is_open = False

    async def take_stock(self, within_s):
        """Look up every reservation and pool, once the last holds have expired or ``within_s`` have passed."""
        ends_us = _now_us() + within_s * 1e6
        await self._adjust(self.pools[0], closed=self._random.random() < 0.5)
        for id in self._ids:
            while "expires_at" in (await self._look_up(id)).body and _now_us() < ends_us:
                await asyncio.sleep(0.2)
        for pool in self.pools:
            await self._describe(pool)

    async def read_last_availability(self):
        """Call this when the views have caught up. ``findings`` then compares the pages with the journal."""
        self._listed = {f"pool/{pool['pool_id']}": pool["remaining"] for pool in await self._browse()}

    def findings(self, contents, *, freed_within_s=float("inf")):
        """Return everything that is wrong with the answers and the journal's ``contents``."""
        history = self.recorder.history()
        pools, violations = pools_of(record for pool in self.pools for record in contents.streams[f"pool/{pool}"])
        violations += check_pools(history, pools)
        violations += check_holds_ended(pools, within_s=freed_within_s)
        violations += check_moves(pools)
        for stream, parts, version in self._lists:
            violations += check_listed(stream, pools[stream], parts, version)
        violations += audit_journal(contents)
        violations += check_snapshots(contents, [entity_type_of(Pool)])
        found = [*self._findings, *map(str, violations)]
        available = {stream: pool.remaining[-1] for stream, pool in pools.items() if not pool.closed}
        if self._listed not in (None, available):
            found.append(f"[pages] availability shows {self._listed}, not {available}")
        if found:
            return found
        verdicts = check_linearizable([*history.operations, *expiries(history, pools)], PoolModel())
        return [f"[model] {render([verdict])}" for verdict in verdicts if not verdict.ok]

    # ------------------------------------------------------------------------------------------------------ the people

    async def _visit(self):
        random = self._random
        due_us = _now_us() + HOLD_S * 1e6
        ids = await random.choice([self._reserve, self._reserve, self._reserve_all, self._reserve_each])()
        if not ids:
            return
        for _ in range(random.randrange(3)):
            ids[0] = await self._alter(ids[0])
        if random.random() < 0.6:
            # The next calls race the expiry.
            await asyncio.sleep((due_us - _now_us()) / 1e6 + random.uniform(-0.03, 0.03))
        if random.random() < 0.3:
            # The payment starts.
            await self._extend(ids[0])
        first = ids[0]
        if random.random() < 0.3:
            # A second browser tab races the confirmation.
            ids[0], _ = await asyncio.gather(self._alter(first), self._confirm(list(ids)))
        elif random.random() < 0.8:
            await self._confirm(ids)
        await asyncio.sleep(random.uniform(0, 0.3))
        if random.random() < 0.2:
            await self._fail_payment(ids[0])
        if random.random() < 0.3:
            ids[0] = await self._alter(ids[0])
        for id in ids:
            # An unconfirmed hold is abandoned. Bookings are cancelled, so that the pools never stay full.
            if "expires_at" not in (await self._look_up(id)).body:
                await self._release(id)

    async def _manage(self):
        random = self._random
        pool = random.choice(self.pools)
        seen = (await self._describe(pool)).body
        await self._browse()
        await asyncio.sleep(random.choice([0, 0.2]))
        if self._soon and random.random() < 0.3:
            await self._adjust(pool, closes_at=self._soon)
            await asyncio.sleep(HOLD_S * random.uniform(0.7, 1.2))
            if (await self._describe(pool)).body.get("closed"):
                self.did["closed by itself"] += 1
            await self._adjust(pool, closes_at=None)
            await self._adjust(pool, closed=False)
        elif random.random() < 0.3:
            await self._adjust(pool, closed=True)
            await asyncio.sleep(0.2)
            await self._adjust(pool, closed=False)
        elif pool in self.with_slots:
            slots = {random.choice(NIGHTS): ROOMS + random.randint(-3, 1), "past": random.choice([None, ROOMS])}
            await asyncio.gather(
                self._adjust(pool, slots=slots, if_version=seen["version"]), self._adjust(pool, slots={"thu": ROOMS})
            )
        else:
            difference = CAPACITY + random.randint(-3, 2) - seen["capacity"]
            await asyncio.gather(
                self._adjust(pool, add_capacity=difference, if_version=seen["version"]),
                self._adjust(pool, add_capacity=1 - 2 * (seen["capacity"] > CAPACITY)),
            )

    async def _audit(self):
        """Read all reservations of a pool, each page from any node."""
        await asyncio.sleep(0.5)
        pool = self._random.choice(self.pools)
        version = (await self._describe(pool)).body["version"]
        parts = []
        page = {"truncated": True, "next": ""}
        while page["truncated"]:
            page = (await self._ask(f"pools/{pool}/reservations?limit=15&cursor={page['next']}", None)).body
            parts += [each["reservation_id"].partition("~")[2] for each in page["reservations"]]
        self._lists.append((f"pool/{pool}", parts, version))
        self.did["listed"] += 1

    # ------------------------------------------------------------------------------------------------------- the calls

    def _item(self, pool):
        """Return the body of a reservation, and the model's call for it."""
        body = {"pool_id": pool, "quantity": self._random.randint(1, 3)}
        if self._random.random() < 0.3:
            body["reservation_id"] = self._new_key()
        arguments = body["quantity"], body.get("reservation_id")
        slots = self._stay(pool)
        if slots:
            body["slots"] = slots
        if self._random.random() < 0.2:
            return body, (pool, "reserve", *arguments, slots)
        return {**body, "hold_s": HOLD_S}, (pool, "hold", *arguments, HOLD_S, slots)

    def _stay(self, pool):
        if pool not in self.with_slots:
            return ()
        first = self._random.randrange(len(NIGHTS))
        return NIGHTS[first : first + self._random.randint(1, 3)]

    def _granted(self, *answers):
        ids = [answer.body["reservation_id"] for answer in answers if answer.status == 200]
        self._ids.update(dict.fromkeys(ids))
        for answer in answers:
            if answer.status == 200:
                self._soon = answer.body.get("expires_at", self._soon)
        return ids

    async def _reserve(self):
        body, call = self._item(self._random.choice(self.pools))
        answer = await self._call("reserve", body, *call)
        if answer.status == 200 and "reservation_id" in body:
            await self._call("reserve", body, *call)
        return self._granted(answer)

    async def _reserve_all(self):
        again = [pool for pool in self.with_slots if self._random.random() < 0.3]
        bodies, calls = zip(*map(self._item, [*self.pools, *again]), strict=True)
        replies = await self._transaction("reserve-all", {"reservations": bodies}, calls)
        if replies and again:
            self.did["one pool twice"] += 1
        if len({reply["expires_at"] for reply in replies if "expires_at" in reply}) > 1:
            self.split_orders.append(replies)
        return self._granted(*(Answer(200, reply) for reply in replies))

    async def _reserve_each(self):
        items = {self._new_key(): self._item(pool) for pool in self._random.choices(self.pools, k=2)}
        began_us = _now_us()
        bodies = [{**body, "idempotency_key": key} for key, (body, _) in items.items()]
        results = (await self._ask("reserve-each", {"reservations": bodies})).body["results"]
        ids = []
        for result, (key, (body, call)) in zip(results, items.items(), strict=True):
            first = Answer(result["status"], result["body"])
            answer = await self._ask("reserve", body, key)
            if first.status in FINAL:
                self._compare("reserve-each", first, answer)
            else:
                self.failures.append(("reserve-each", first))
            self.did[f"reserve-each {answer.code}"] += 1
            self._record(began_us, answer, *call)
            ids += self._granted(answer)
        return ids

    async def _confirm(self, ids):
        bodies = [{"reservation_id": id} for id in ids]
        calls = [_about(id, "confirm") for id in ids]
        if len(ids) == 1:
            await self._call("confirm", bodies[0], *calls[0])
        else:
            await self._transaction("confirm-all", {"confirmations": bodies}, calls)

    async def _extend(self, id):
        quantity = self._random.choice([None, None, 2])
        body = _given(reservation_id=id, quantity=quantity, hold_s=HOLD_S)
        answer = await self._call("change", body, *_about(id, "resize", quantity, HOLD_S))
        self.did[f"extend {answer.code}"] += 1

    async def _fail_payment(self, id):
        body = {"reservation_id": id, "only_unconfirmed": True}
        answer = await self._call("release", body, *_about(id, "release", None, True))
        if answer.body.get("held"):
            self.did["release spared"] += 1

    async def _alter(self, id):
        """Move, resize or partly release a reservation, and return its id afterwards."""
        kind = self._random.random()
        quantity = self._random.randint(1, 4)
        slots = self._stay(id.partition("~")[0])
        if slots and kind < 0.4:
            quantity = self._random.choice([None, quantity])
            body = _given(reservation_id=id, quantity=quantity, slots=slots)
            answer = await self._call("change", body, *_about(id, "resize", quantity, None, slots))
            self.did[f"other slots {answer.code}"] += 1
            return id
        if kind < 0.6:
            return await self._move(id, self._random.choice([None, quantity]))
        if kind < 0.9:
            await self._call("change", {"reservation_id": id, "quantity": quantity}, *_about(id, "resize", quantity))
        else:
            await self._release(id, 1)
        return id

    async def _move(self, id, quantity):
        [target] = [pool for pool in self.pools if not id.startswith(f"{pool}~")]
        began_us = _now_us()
        hold_s = None
        if self._random.random() < 0.2:
            hold_s = HOLD_S
        slots = self._stay(target)
        answer = await self._write(
            "change", _given(reservation_id=id, pool_id=target, quantity=quantity, hold_s=hold_s, slots=slots or None)
        )
        # A rejection is recorded only at the pool that gave it. The model notices if the other pool has changed.
        if answer.code not in ("insufficient-capacity", "pool-closed", "slot-not-found"):
            self._record(began_us, answer, *_about(id, "depart", quantity, hold_s))
        if answer.code in ("ok", "insufficient-capacity", "pool-closed", "slot-not-found"):
            units = quantity or answer.body.get("quantity") or answer.body.get("requested", 1)
            self._record(began_us, answer, target, "arrive", units, slots)
        if answer.code == "ok" and self._random.random() < 0.3:
            # The customer cancels with the id in the first confirmation mail.
            await self._release(id)
        return (self._granted(answer) or [id])[0]

    async def _release(self, id, quantity=None):
        body = _given(reservation_id=id, quantity=quantity)
        answer = await self._call("release", body, *_about(id, "release", quantity))
        if "moved_to" in answer.body:
            self.did["release moved"] += 1

    async def _adjust(self, pool, add_capacity=None, if_version=None, closed=None, **wanted):
        body = _given(pool_id=pool, add_capacity=add_capacity, if_version=if_version, closed=closed)
        await self._call("pools", body | wanted, pool, "adjust", wanted, add_capacity, if_version, closed)

    async def _look_up(self, id):
        return await self._call(f"reservations/{id}", None, *_about(id, "reservation"))

    async def _describe(self, pool):
        return await self._call(f"pools/{pool}", None, pool, "describe")

    async def _browse(self):
        """Read availability in pages of one pool, each from any node."""
        question = {"pool_ids": self.pools, "limit": 1}
        page = (await self._ask("availability", question)).body
        pools = page["pools"]
        if page["truncated"]:
            page = (await self._ask("availability", {**question, "cursor": page["next"]})).body
            pools = pools + page["pools"]
        ids = [pool["pool_id"] for pool in pools]
        if page["truncated"] or ids != sorted(set(ids)):
            self._findings.append(f"[pages] two pages list {ids}, and end with {page}")
        return pools

    # ------------------------------------------------------------------------------------------- sending and recording

    def _new_key(self):
        self._keys += 1
        return f"k{self._keys}"

    async def _ask(self, path, body, key=None):
        """Repeat a request until its answer is final. All attempts count as one operation."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                answer = await self._send(f"/rpc/{path}", body, key)
                if answer.status in FINAL:
                    return answer
                assert answer.status in (0, 429, 503, 504), (path, body, answer)
                self.failures.append((path, answer))
                await asyncio.sleep(0.2)

    async def _write(self, path, body):
        """Make a write under a new key. Some writes are sent twice, at once or in turn, and must get one answer."""
        key = self._new_key()
        way = self._random.random()
        if way < 0.1:
            answer, again = await asyncio.gather(self._ask(path, body, key), self._ask(path, body, key))
            if again.code == "slot-not-found":
                return self._compare(path, again, answer)
            return self._compare(path, answer, again)
        answer = await self._ask(path, body, key)
        if way < 0.25:
            return self._compare(path, answer, await self._ask(path, body, key))
        return answer

    def _compare(self, path, first, again):
        """Return the answer that counts. An unknown slot does not use up the key."""
        if first != again and first.code != "slot-not-found":
            self._findings.append(f"[P3] one key of {path} got {first} and {again}")
        return again

    async def _call(self, path, body, *call):
        began_us = _now_us()
        if body is None:
            answer = await self._ask(path, None)
        else:
            answer = await self._write(path, body)
        self._record(began_us, answer, *call)
        return answer

    async def _transaction(self, path, body, calls):
        """Return the replies, of which a rejected transaction has none."""
        steps = [(f"pool/{pool}", name, arguments) for pool, name, *arguments in calls]
        number = self.recorder.invoke_transaction("shop", steps, at_us=_now_us() - 1)
        answer = await self._write(path, body)
        replies = answer.body.get("reservations", [])
        index = answer.body.get("index", 0)
        earlier = sum(call[0] == calls[index][0] for call in calls[:index])
        if earlier and "version" in answer.body:
            # The model expects the version that the item saw. Each earlier grant has added one, a confirmation may not.
            seen = {name: value for name, value in answer.body.items() if name != "version"}
            if path == "reserve-all":
                seen["version"] = answer.body["version"] + earlier
            answer = answer._replace(body=seen)
        self._complete(number, path, answer, replies)
        return replies

    def _record(self, began_us, answer, pool, name, *arguments):
        # The call is recorded late, so it must not seem to follow others that ended in its first microsecond.
        number = self.recorder.invoke("shop", f"pool/{pool}", name, arguments, at_us=began_us - 1)
        self._complete(number, name, answer, answer.body)

    def _complete(self, number, name, answer, reply):
        self.did[f"{name} {answer.code}"] += 1
        if answer.status == 200:
            self.recorder.replied(number, reply, at_us=_now_us())
        else:
            self.recorder.rejected(
                number, answer.code, answer.body, at_us=_now_us(), call_index=answer.body.get("index")
            )


def _about(id, name, *arguments):
    pool, _, part = id.partition("~")
    return pool, name, part, *arguments


def _given(**members):
    return {name: value for name, value in members.items() if value is not None}


def _now_us():
    return int(asyncio.get_running_loop().time() * 1e6)
