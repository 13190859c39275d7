"""The form of a function that keeps an undo log behaves like the original on every version of Python."""

import traceback

import pytest

from actorkit import State, field
from actorkit.persistence.recovering.undo_log import UndoLog
from actorkit.persistence.user_code.purity import changes_implicitly


class Base(State):
    numbers: list[int] = field(default_factory=lambda: [1, 2, 3])

    def add(self, number):
        self.numbers.append(number)


def derived(offset):
    class Derived(Base):
        def add(self, number, *, times=2):
            def twice():
                nonlocal number
                number *= times

            twice()
            super().add(self.__shifted(number))
            self.numbers[:1] += [last := self.numbers.pop() for _ in range(1)]
            self.numbers.extend(each + last for each in self.numbers[:2])

        def __shifted(self, number):
            return number + offset

        def fail(self, _):
            self.numbers.append(0)
            self.numbers[99] += 1

    return Derived


def test_closures_super_private_names_and_comprehensions_work():
    cls = derived(100)
    state = cls()
    log = UndoLog(state, copies_large=False)
    log.apply(cls.add, state, 4)
    assert state.numbers == [1, 108, 2, 3, 109, 216]
    assert log.undo(), log.why_incomplete
    assert state.numbers == [1, 2, 3]


def test_a_traceback_shows_the_users_line():
    cls = derived(0)
    state = cls()
    log = UndoLog(state, copies_large=False)
    with pytest.raises(IndexError) as raised:
        log.apply(cls.fail, state, None)
    assert "self.numbers[99] += 1" in [frame.line for frame in traceback.extract_tb(raised.tb)]
    assert log.undo()
    assert state.numbers == [1, 2, 3]


def test_a_state_with_a_property_can_be_examined_before_its_annotations_are_read():
    class Till(State):
        cents: int = 0

        @property
        def euros(self):
            return self.cents / 100

    assert not changes_implicitly(Till, Till)
