"""The checker of a replay's answers, on small histories."""

from itertools import permutations

import pytest

from examples.capacity_service.replay.history import Entry, Histories, Kind, PoolFigures

RIGHT = [
    Entry(2, Kind.RESERVED, 0, ("fri", "sat"), 1),
    Entry(2, Kind.REJECTED, 0, ("sat",), 2),
    Entry(3, Kind.RELEASED, 1, ("fri", "sat"), 1),
    Entry(4, Kind.RESERVED, 1, ("fri",), 3),
    Entry(4, Kind.SHOWN, 2),
]
ABANDONED = [Entry(2, Kind.ABANDONED, 0, ("sat",), 1), Entry(5, Kind.EXPIRED, 0, ("sat",), 1)]


def checked(entries) -> tuple[list[str], PoolFigures]:
    histories = Histories({"inn": {"fri": 2, "sat": 1}})
    for entry in entries:
        histories.add("inn", entry)
    differences: list[str] = []
    return differences, histories.check(differences.append)["inn"]


def test_right_answers_pass_in_whatever_order_they_arrive():
    for entries in permutations(RIGHT):
        assert checked(entries) == ([], PoolFigures(4, {"fri": (2, 1), "sat": (1, 1)}))


@pytest.mark.parametrize(
    ("wrong", "cause"),
    [
        (Entry(5, Kind.RESERVED, 1, ("fri", "sat"), 4), "leave 0"),
        (Entry(5, Kind.RELEASED, 1, ("fri",), 3), "leave 2"),
        (Entry(3, Kind.REJECTED, 0, ("sat",), 4), "leave 1"),
        (Entry(3, Kind.REJECTED, 1, ("sat",), 4), "only one unit"),
        (Entry(2, Kind.REJECTED, 0, ("fri",), 4), "leave 1"),
        (Entry(3, Kind.SHOWN, 2), "leave 3"),
    ],
)
def test_one_wrong_answer_is_named(wrong, cause):
    [difference], _ = checked([*RIGHT, wrong])
    assert str(wrong) in difference
    assert cause in difference


def test_a_write_that_was_lost_after_its_answer_shares_its_version_with_another():
    [difference], _ = checked([Entry(2, Kind.RESERVED, 1, ("fri",), booking) for booking in (1, 2)])
    assert "another write" in difference


def test_the_last_room_cannot_be_sold_twice():
    [difference], _ = checked([RIGHT[0], Entry(3, Kind.RESERVED, 0, ("sat",), 2)])
    assert "oversold by 1" in difference


@pytest.mark.parametrize("racing", [Entry(2, Kind.REJECTED, 0, ("sat",), 2), Entry(4, Kind.RESERVED, 0, ("sat",), 2)])
def test_a_stay_that_races_an_expiry_may_win_or_lose(racing):
    differences, _ = checked([*ABANDONED, racing])
    assert differences == []


def test_an_expiry_frees_only_one_room():
    stays = [Entry(version, Kind.RESERVED, 0, ("sat",), version) for version in (3, 4)]
    [difference], _ = checked([*ABANDONED, *stays])
    assert "oversold by 1" in difference


def test_a_hold_that_was_found_expired_rejects_nobody():
    [difference], figures = checked([*ABANDONED, Entry(5, Kind.REJECTED, 0, ("sat",), 2)])
    assert "leave 1" in difference
    assert figures.slots["sat"] == (1, 1)
