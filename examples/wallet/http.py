"""The wallet over HTTP. An amount is text, as in ``"12.50"``, and whole cents from here on: never a float.

Whoever asks for a transfer is told its end as the answer to that request. The ``transaction_id`` is the key: the same
request again is the same transfer, and waits for its end, too. ``/transactions`` moves money without a workflow.
"""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec import Meta, Struct

from actorkit import ActorSystem, CallError, Overloaded, Rejected, Unavailable
from actorkit.errors import JournalError
from actorkit.operations import is_foreign_page
from examples.wallet.audit import Audit, balances
from examples.wallet.domain import Account, Wallet, Way, pay, transfer

__all__ = ["application"]


Id = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{1,64}\Z")]
Amount = Annotated[str, Meta(pattern=r"^(?=.*[1-9])[0-9]{1,9}(\.[0-9]{1,2})?\Z")]
_PHASES: Final = ("running", "waiting", "held", "paused", "stuck", "done", "refused")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_ANSWER_WITHIN_S: Final = 30.0
_ROWS_MAX: Final = 100
_COUNTED_MAX: Final = 10_000
SYSTEM: Final = web.AppKey("system", ActorSystem)
AUDIT: Final = web.AppKey("audit", Audit)
routes = web.RouteTableDef()


class DepositRequest(Struct, frozen=True, forbid_unknown_fields=True):
    transaction_id: Id
    wallet: Id
    amount: Amount


class TransactionRequest(Struct, frozen=True, forbid_unknown_fields=True):
    transaction_id: Id
    payer: Id
    payee: Id
    amount: Amount

    def __post_init__(self) -> None:
        if self.payer == self.payee:
            raise ValueError("payer and payee are the same wallet")


class TransferRequest(TransactionRequest, frozen=True):
    way: Way = "tcc"


class BalancesRequest(Struct, frozen=True):
    wallets: Annotated[list[Id], Meta(max_length=64)]  # the most calls in one transaction


def to_cents(amount: str) -> int:
    return int(Decimal(amount) * 100)


def to_amount(cents: int) -> str:
    return str(Decimal(cents).scaleb(-2))


def application(system: ActorSystem) -> web.Application:
    """One node. All that have the same journal are one service, and any of them answers for every wallet."""
    app = web.Application(middlewares=[refuse_other_sites, answer_errors], client_max_size=4096)
    app[SYSTEM], app[AUDIT] = system, Audit(system)
    app.add_routes(routes)
    app.cleanup_ctx.append(run_system)
    return app


async def run_system(app: web.Application) -> AsyncIterator[None]:
    async with app[SYSTEM]:
        auditing = asyncio.create_task(app[AUDIT].run())
        yield
        auditing.cancel()
        with suppress(asyncio.CancelledError):
            await auditing


@routes.post("/deposits")
async def deposit(request: web.Request) -> web.Response:
    asked = await body(request, DepositRequest)
    put_in = request.app[SYSTEM].get(Wallet, asked.wallet).deposit
    cents = await put_in.options(idempotency_key=asked.transaction_id)(to_cents(asked.amount))
    return answer({"wallet": asked.wallet, "balance": to_amount(cents)})


@routes.post("/transactions")
async def make_transaction(request: web.Request) -> web.Response:
    asked = await body(request, TransactionRequest)
    cents = await pay(request.app[SYSTEM], asked.transaction_id, asked.payer, asked.payee, to_cents(asked.amount))
    return answer({"transaction_id": asked.transaction_id, "wallet": asked.payer, "balance": to_amount(cents)})


@routes.post("/transfers")
async def make_transfer(request: web.Request) -> web.Response:
    asked = await body(request, TransferRequest)
    run = request.app[SYSTEM].get(transfer, asked.transaction_id)
    try:
        async with asyncio.timeout(_ANSWER_WITHIN_S):
            await run(asked.payer, asked.payee, to_cents(asked.amount), asked.way)
    except TimeoutError:
        # It goes on by itself, whatever holds it up.
        return answer({"transaction_id": asked.transaction_id, "phase": (await run.status()).phase}, status=202)
    return answer({"transaction_id": asked.transaction_id, "phase": "done"})


@routes.get("/transfers")
async def phase_table(request: web.Request) -> web.Response:
    """How many of the newest 10,000 transfers are in each phase, and the newest transfers of one phase."""
    system = request.app[SYSTEM]
    shown = request.query.get("phase", "running")
    if shown not in _PHASES:
        return answer({"error": "invalid-request", "detail": f"phase must be one of {', '.join(_PHASES)}"}, status=400)
    counts: dict[str, int] = dict.fromkeys(_PHASES, 0)
    async for run in system.runs(transfer):
        counts[run.phase] += 1
        if sum(counts.values()) == _COUNTED_MAX:
            break
    page = await system.runs(transfer, phase=shown).page(_ROWS_MAX)
    transfers = [
        {"transaction_id": run.id, "step": run.step, "tries": run.tries, "why": run.why, "begun": run.started_at}
        for run in page.runs
    ]
    return answer({"phases": counts, "transfers": transfers})


@routes.get("/wallets/{id:[A-Za-z0-9._-]{1,64}}")
async def wallet(request: web.Request) -> web.Response:
    """What it has, or what it had: ``?at=2026-01-31T23:59:59Z``."""
    system, id = request.app[SYSTEM], request.match_info["id"]
    account: Account
    if at := request.query.get("at"):
        at = re.sub(r" (?=\d\d:\d\d\Z)", "+", at)  # the + of an offset arrives as a space unless it is encoded
        moment = msgspec.convert(at, Annotated[datetime, Meta(tz=True)])
        account = (await system.state_at(Wallet, id, time_us=(moment - _EPOCH) // timedelta(microseconds=1))).state
    else:
        account = await system.get(Wallet, id).account()
    return answer({"wallet": id, "balance": to_amount(account.balance), "free": to_amount(account.free)})


@routes.get("/balances")
async def snapshot(request: web.Request) -> web.Response:
    """The balances of ``?wallets=ann,bob`` at one instant, and their total."""
    wallets = ",".join(request.query.getall("wallets", ())).split(",")
    cents = await balances(request.app[SYSTEM], msgspec.convert({"wallets": wallets}, BalancesRequest).wallets)
    amounts = {id: to_amount(each) for id, each in cents.items()}
    return answer({"balances": amounts, "total": to_amount(sum(cents.values()))})


@routes.get("/audit")
async def audit(request: web.Request) -> web.Response:
    """All money at this moment. The status is 500 if it does not add up."""
    sums = await request.app[AUDIT].sums()
    amounts = {
        "deposited": to_amount(sums.deposited),
        "in_wallets": to_amount(sums.in_wallets),
        "in_transfers": to_amount(sums.in_transfers),
        "missing": to_amount(sums.missing),
    }
    return answer(amounts, status=500 if sums.missing else 200)


async def body[T](request: web.Request, kind: type[T]) -> T:
    """Raises ``msgspec.ValidationError``, which says what is wrong with which member."""
    data = await request.read()
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise msgspec.DecodeError("the body is not UTF-8") from None
    return msgspec.json.decode(text, type=kind)


def answer(value: Any, *, status: int = 200) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), status=status, content_type="application/json")


@web.middleware
async def refuse_other_sites(request: web.Request, handler: Handler) -> web.StreamResponse:
    """The example asks nobody who they are, and listens on loopback: no page in a browser here is to move money."""
    if is_foreign_page(request.host, request.headers.get("Origin")):
        return answer(
            {"error": "forbidden", "detail": "requests from web pages of other sites are not accepted"}, status=403
        )
    return await handler(request)


@web.middleware
async def answer_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Every call ends in one of these ways. After all but the first two the same request again is the way on."""
    try:
        return await handler(request)
    except msgspec.DecodeError as error:
        return answer({"error": "invalid-request", "detail": str(error)}, status=400)
    except Rejected as refusal:
        return answer({"error": refusal.code, "detail": str(refusal)}, status=409)
    except (Overloaded, Unavailable, JournalError) as error:
        return answer({"error": "unavailable", "detail": str(error)}, status=503)
    except CallError as error:
        return answer({"error": "outcome-unknown", "detail": str(error)}, status=504)
