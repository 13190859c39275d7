"""Sends the valid requests that name slots to the pool ``hotel``, because random ids would only get 404."""

from typing import Any

import schemathesis


@schemathesis.hook
def before_call(context: schemathesis.HookContext, case: schemathesis.Case[Any], kwargs: dict[str, Any]) -> None:
    body = case.body
    if case.meta is None or not case.meta.generation.mode.is_positive or not isinstance(body, dict):
        return
    # schemathesis uses the ids of earlier answers again. It must not close the hotel, or end the stay that it changes.
    if case.path == "/rpc/pools" and body.get("pool_id") == "hotel":
        body["pool_id"] = "hostel"
    for item in body.get("reservations", body.get("releases", [body])):
        if not isinstance(item, dict):
            continue
        if item.get("reservation_id") == "hotel~ann":
            item["reservation_id"] = "hotel~bob"
        if not isinstance(item.get("slots"), list):
            continue
        item["slots"] = [str(night) for night in range(len(item["slots"]))]
        if case.path == "/rpc/availability":
            item["pool_ids"] = ["hotel"]
        else:
            item["pool_id"] = "hotel"
        if case.path == "/rpc/change":
            item["reservation_id"] = "hotel~ann"
            item.pop("hold_s", None)  # That stay is no hold.
