"""Stores the usage that a tool call adds, as when it runs another agent with ``usage=ctx.usage``.

A replay does not call the tool. Without this the run's usage, and so its limits, would differ on replay.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import replace
from typing import Any, TypeAlias, cast

from pydantic_ai import RunUsage
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BoundDurableOperation,
    DurableOperation,
    DynamicToolsetCallToolParams,
    ResultCodec,
    ToolsetCallToolParams,
)

from actorkit.pydantic_ai.results import as_sent

__all__ = ["ToolCallWithUsage"]

_Params: TypeAlias = ToolsetCallToolParams | DynamicToolsetCallToolParams
_Operation: TypeAlias = DurableOperation[Any, Any, Any]
_Result: TypeAlias = tuple[Any, RunUsage | None]


class ToolCallWithUsage(BoundDurableOperation[Any, Any, Any]):
    """Gives the tool a copy of the run's usage, and adds the stored difference in the workflow function."""

    def __init__(self, operation: _Operation, bind: Callable[[_Operation], Callable[..., Awaitable[_Result]]]) -> None:
        self._operation = operation
        self._call = bind(replace(operation, handler=self._handle, result_codec=_Codec(operation.result_codec)))

    @property
    def operation(self) -> _Operation:
        return self._operation

    async def __call__(self, params: _Params, *, config: object | None = None) -> Any:
        result, added = await self._call(params, config=config)
        if added is not None:
            params.ctx.usage.incr(added)
        return result

    async def _handle(self, params: _Params) -> _Result:
        ctx, before = copy(params.ctx), copy(params.ctx.usage)
        ctx.usage = copy(before)
        result = await self._operation.handler(replace(params, ctx=ctx))
        if hasattr(result, "result"):
            result = replace(result, result=as_sent(result.result))
        return result, None if ctx.usage == before else ctx.usage - before


class _Codec(ResultCodec[_Result]):
    def __init__(self, result: ResultCodec[Any]) -> None:
        self._result = result

    def dump(self, value: _Result) -> object:
        return [self._result.dump(value[0]), JSON_CODEC.dump(RunUsage | None, value[1])]

    def load(self, payload: object) -> _Result:
        result, added = cast("list[object]", payload)
        return self._result.load(result), JSON_CODEC.load(RunUsage | None, added)
