"""The shop's workload on three simulated nodes, and the mutations of the service that it must notice.

Requests go through the service's own aiohttp application, without sockets.
"""

import asyncio
import json
from contextlib import contextmanager, nullcontext
from datetime import datetime, timedelta
from functools import cache, partial
from types import SimpleNamespace
from unittest.mock import Mock, patch

from aiohttp import StreamReader
from aiohttp.test_utils import make_mocked_request
from msgspec import UNSET
from msgspec.structs import replace

from actorkit import ActorSystem, Rejected, SystemSettings, atomically
from actorkit.errors import CallError
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing import SimulatedClusters, hosted
from actorkit.testing.checkers import read_contents
from actorkit.testing.simulation.randomness import stream
from examples.capacity_service import changes, domain, entity
from examples.capacity_service.entity import Pool
from examples.capacity_service.http import availability, routes
from examples.capacity_service.http.access import Access
from examples.capacity_service.http.app import application
from tests.capacity_service.shop import Answer, Shop

_SETTINGS = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=20))
_VIEWS_WITHIN_S = 5
POOLS = ("east", "north")
"""Two nodes own them. On one node, all calls of a transaction would run at the same virtual time."""


def run_shop(seed, *, has_faults, seconds=6.0, with_slots=()):
    """Return the shop and the findings. Without faults, no request may fail, and holds must be freed on time."""
    clusters = SimulatedClusters(seed)
    clocks = []

    async def story():
        cluster = await clusters(Pool, nodes=3, settings=_SETTINGS, swarm_s=seconds * has_faults)
        clocks.append(cluster.world.nodes[0].clock)
        shop = Shop(_Balancer(cluster, seed).send, seed, POOLS, with_slots)
        await shop.create_pools()
        async with shop.busy():
            await asyncio.sleep(seconds)
        await cluster.heal()
        if has_faults:
            # A clock that has jumped ahead may have set an expiry hours from now.
            latest_us = max(node.clock.wall_us() for node in cluster.world.nodes)
            for node in cluster.world.nodes:
                node.clock.jump(12 * 3600 + (latest_us - node.clock.wall_us()) / 1e6)
        else:
            owners = {cluster.world.nodes[0].system.owner_of(Pool, pool) for pool in POOLS}
            assert len(owners) == len(POOLS), "One node owns both pools. Choose other names."
        await shop.take_stock(within_s=3 + 60 * has_faults)
        await asyncio.sleep(_VIEWS_WITHIN_S)
        await shop.read_last_availability()
        return shop, await read_contents(cluster.world.stored)

    # The routes read a real clock for the times of an order and of ``as_of``.
    simulated = SimpleNamespace(now=lambda zone: datetime.fromtimestamp(clocks[0].wall_us() / 1e6, zone))
    with (
        patch.object(routes, "datetime", simulated),
        patch.object(availability, "datetime", simulated),
    ):
        shop, contents = clusters.run(story())
    if has_faults:
        return shop, shop.findings(contents)
    findings = [f"[failed] {each}" for each in shop.failures] + [f"[ends] {each}" for each in shop.split_orders]
    return shop, shop.findings(contents, freed_within_s=1) + findings


class _Balancer:
    def __init__(self, cluster, seed):
        self._cluster = cluster
        self._random = stream(seed, "balancer")
        self._application = cache(lambda system: hosted(application(system, Access(behind_proxy=True)), system))
        transport = Mock(is_closing=lambda: False, get_extra_info=lambda *_: None)
        self._connection = {
            "transport": transport,
            "protocol": Mock(transport=transport),
            "writer": Mock(),
            "loop": Mock(),
        }

    async def send(self, path, body, key):
        node = self._random.choice(self._cluster.world.nodes)
        try:
            return await self._cluster.on(node.name, partial(self._handle, path, body, key))
        except CallError as error:
            return Answer(0, str(error))

    async def _handle(self, path, body, key, system):
        headers = {"Host": "localhost", "Content-Type": "application/json"}
        if key is not None:
            headers["Idempotency-Key"] = key
        payload = StreamReader(self._connection["protocol"], 1 << 16, loop=asyncio.get_running_loop())
        method = "GET"
        if body is not None:
            method = "POST"
            payload.feed_data(json.dumps(body).encode())
        payload.feed_eof()
        app = self._application(system)
        request = make_mocked_request(method, path, headers, app=app, payload=payload, **self._connection)
        match = await app.router.resolve(request)
        request.match_info.update(match)
        request.match_info.route.resource = match.route.resource
        host, own = app.middlewares
        response = await host(request, partial(own, handler=match.handler))
        if response.status == 500 and self._cluster.world.did["refused_payloads"]:
            # The simulated journal has rejected a write as invalid, so the request was not executed.
            return Answer(503, None)
        return Answer(response.status, json.loads(response.body))


# ----------------------------------------------------------------------------------------------------------- mutations


def _wrapping(owner, name, wrapper):
    """Return a function that patches ``name`` with ``wrapper``, whose first argument is the original."""

    def mutate():
        original = getattr(owner, name)
        return patch.object(owner, name, lambda *args, **options: wrapper(original, *args, **options))

    return mutate


def _reminding_late(seconds):
    late = timedelta(seconds=seconds)
    return _wrapping(Pool, "remind", lambda remind, *args, at: remind(*args, at=at + late))


@contextmanager
def _expiring_confirmed():
    def expire(state, part, *, now_us, forget_before_us):
        held = state.reservations[part].held
        if not held:
            return None
        return domain.Expired(part, held, now_us, forget_before_us)

    with patch.object(Pool, "forget", lambda *_: None), patch.object(domain, "expire", expire):
        yield


@contextmanager
def _trusting_the_reminder():
    without_clock = _wrapping(domain, "_check_active", lambda check, state, known, _: check(state, known, None))
    # The contract allows this delay.
    with without_clock(), _reminding_late(0.5)():
        yield


_plans = {}


async def _moving_in_steps(_original, _system, *calls, idempotency_key, **options):
    if calls[-1].handler.name != "arrive":
        return await atomically(*calls, idempotency_key=idempotency_key, **options)
    replies = []
    for index, call in enumerate(calls):
        key = None
        if call.handler.kind.writes:
            key = f"{idempotency_key}/{index}"
        try:
            replies += await atomically(call, idempotency_key=key, **options)
        except Rejected as rejection:
            rejection.call_index = index
            # A retry's departure is answered from its key, so the arrival has to ask for the plan.
            if "plan" in rejection.details:
                _plans[idempotency_key] = rejection.details
            elif isinstance(rejection, domain.PlanNeeded):
                rejection.details = _plans[idempotency_key]
            for unsent in calls[index + 1 :]:
                unsent.close()
            raise
    return replies


def _overdue_early(overdue_with, state, part, now):
    return overdue_with(state, part, now + timedelta(seconds=0.25))


def _without_expiry(terms_of_move, *args):
    return replace(terms_of_move(*args), expires_at=None)


def _naming_successor(successor):
    def release(original, pool, part, quantity, moved_to=None, **options):
        return original(pool, part, quantity, moved_to and successor, **options)

    return _wrapping(Pool, "_release", release)


def _releasing_without_successor(release, *args, **options):
    return replace(release(*args, **options), moved_to=UNSET)


def _changing_without_closed(change, *args):
    return replace(change(*args), closed=UNSET)


def _hiding_closed(describe, pool_id, state, _now):
    return describe(pool_id, replace(state, closed=False))


def _any_version(adjust, state, wanted, add_capacity, _, closed, now):
    return adjust(state, wanted, add_capacity, None, closed, now)


def _keeping_the_first_reminder(remind, pool, name, call, at):
    if name in pool.state.first_ends:
        call.close()
    else:
        remind(pool, name, call, at=at)


def _releasing_any(release, *args, only_unconfirmed, **options):
    return release(*args, **options)


@contextmanager
def _closing_by_reminder():
    with patch.object(domain, "is_closed", lambda state, _: state.closed), _reminding_late(0.5)():
        yield


def _skipping_one(parse, query):
    asked = parse(query)
    if not asked.cursor:
        return asked
    pool_id, _, version = asked.cursor.partition("~")
    return replace(asked, cursor=f"{pool_id}~{int(version) + 1}")


def _with_state(name, **members):
    return _wrapping(domain, name, lambda decide, state, *args: decide(replace(state, **members), *args))


MUTATIONS = {
    "reminder": (_reminding_late(3600), "is still held"),
    "prompt expiry": (_reminding_late(1.5), "s late"),
    "full time": (_reminding_late(-0.5), "before its expiry time"),
    "confirmation": (_expiring_confirmed, "which is no unconfirmed hold"),
    "deadline": (_trusting_the_reminder, "after its expiry time"),
    "overdue": (_wrapping(domain, "overdue_with", _overdue_early), "before its expiry time"),
    "room to grow": (_with_state("resize", reserved=0), "are reserved of a capacity"),
    "closing": (_with_state("_check_room", closed=False), "in a closed pool"),
    "version": (_wrapping(domain, "adjust", _any_version), "[model]"),
    "atomic move": (_wrapping(ActorSystem, "atomically", _moving_in_steps), "which was never granted"),
    "moved expiry": (_wrapping(domain, "terms_of_move", _without_expiry), "[model]"),
    "successor": (_naming_successor(None), "[model]"),
    "right successor": (_naming_successor("east~other"), "which was never granted"),
    "release after a move": (_wrapping(Pool, "_release", _releasing_without_successor), "[model]"),
    "shown closing": (_wrapping(entity, "describe", _hiding_closed), "[model]"),
    "answered closing": (_wrapping(Pool, "_change", _changing_without_closed), "[model]"),
    "key of a change": (_wrapping(changes, "_scoped_key", lambda *_: None), "[P3]"),
    "cursor": (_wrapping(availability.Availability, "_page", lambda page, *args: page(*args[:-1], None)), "[pages]"),
    "extension": (_wrapping(Pool, "remind", _keeping_the_first_reminder), "[holds]"),
    "paid order": (_wrapping(domain, "release", _releasing_any), "[model]"),
    "closing time": (_closing_by_reminder, "after the pool's closing time"),
    "list": (_wrapping(routes, "parse_list_query", _skipping_one), "[list]"),
}
"""For each rule, a patch that breaks it, and a text in the finding."""


def _checking_one_slot(check, state, wanted, now):
    return check(state, dict([*wanted.items()][:1]), now)


def _counting_own_units_as_taken(_original, known, slots, quantity):
    return dict.fromkeys(known.slots, -known.held) | dict.fromkeys(slots, quantity)


def _naming_one_slot(in_slots, state, event, slots):
    return in_slots(state, event, slots[:1])


def _greatest_remaining(remaining_in, state, slots):
    return max(remaining_in(state, (slot,)) for slot in slots)


SLOT_MUTATIONS = {
    "every slot": (_wrapping(domain, "_check_room", _checking_one_slot), "[A]"),
    "own units": (_wrapping(domain, "_differences", _counting_own_units_as_taken), "has the differences"),
    "freed slots": (_wrapping(domain, "_in_slots", _naming_one_slot), "[slots]"),
    "least": (_wrapping(domain.PoolState, "remaining_in", _greatest_remaining), "[D]"),
    "one end": (_wrapping(routes, "_ending_together", lambda *_: nullcontext()), "[ends]"),
}
"""The same for pools with slots."""
