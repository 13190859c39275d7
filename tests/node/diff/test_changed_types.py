"""``actorkit diff`` on changed types of calls, views and nested records."""

import msgspec
import pytest

from actorkit._base.serialization.schemas import schema_of
from actorkit._node.diff.common_fields import CommonFields
from tests.node.diff.repository import SHOP, Repository

pytestmark = pytest.mark.thorough

TYPED = SHOP.replace(
    "class Basket(State):\n",
    """import msgspec

class Total(msgspec.Struct):
    amount: int = 0

class Basket(State):
    total: Total = field(default_factory=Total)
""",
).replace(
    "@step",
    """    @query
    def total(self) -> Total: ...

    @query
    def accepted(self) -> Total: ...

    @command
    def limit(self, most: Total) -> None: ...

    @published
    def shown(self) -> Total: ...

    @published(version=1)
    def raised(self) -> Total: ...

@step""",
)


@pytest.mark.heavy
def test_a_renamed_field_is_a_finding_in_calls_and_views_but_not_in_a_state(tmp_path):
    repository = Repository(tmp_path, f"sqlite:///{tmp_path}/shop.db")
    repository.reset(TYPED)
    repository.git("commit", "-qam", "second")
    renamed = TYPED.replace("amount", "sum").replace("version=1", "version=2")
    status, report = repository.diff("--ignore", "Cart.accepted", domain=renamed)
    assert status == 1
    assert report["entities"] == []
    for name, problem in zip(["Cart.limit", "Cart.total", "Cart.shown"], report["problems"], strict=True):
        assert name in problem
        assert "Total.amount" in problem
    assert "Cart.total.sum" in report["notes"][0]
    assert "Cart.raised" in report["notes"][-1]

    status, report = repository.diff(domain=TYPED.replace("shown(self) -> Total: ...", "shown(self) -> Total: Total()"))
    assert status == 0
    (note,) = report["notes"]
    assert "Cart.shown" in note

    status, report = repository.diff(domain=TYPED.replace("    amount: int = 0", "    pass"))
    assert status == 0
    assert "New replies of Cart.total lack Total.amount" in str(report["notes"])


SHARDED = """
import msgspec
from actorkit import ShardedActor

class Ack(msgspec.Struct):
    frames: int = 0

class Device(ShardedActor):
    @command
    async def send(self) -> Ack: ...
"""


@pytest.mark.heavy
def test_a_renamed_field_in_the_reply_of_a_sharded_actor_is_a_finding(tmp_path):
    repository = Repository(tmp_path, f"sqlite:///{tmp_path}/shop.db")
    repository.reset(SHOP + SHARDED)
    repository.git("commit", "-qam", "second")
    status, report = repository.diff(domain=SHOP + SHARDED.replace("frames", "count"))
    assert status == 1
    (problem,) = report["problems"]
    assert "Device.send" in problem
    assert "Ack.frames" in problem


def test_an_added_field_hides_neither_other_fields_nor_the_keys_of_a_dict():
    def schema(*names):
        line = msgspec.defstruct("Line", [(name, int) for name in names])
        return schema_of(msgspec.defstruct("State", [("lines", dict[str, list[line | None]])]))

    common = CommonFields(schema("count"), schema("count", "note"))
    after = {"lines": {"a": [{"count": 2, "note": 0}], "note": []}}
    common.keep({"lines": {"a": [{"count": 1}]}}, after)
    assert after == {"lines": {"a": [{"count": 2}], "note": []}}
    assert common.removed == {"lines.note"}
