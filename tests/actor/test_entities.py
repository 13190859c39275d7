"""Entities cannot ask plain actors: the message would leave before what they decide is durable."""

import asyncio
from collections.abc import Callable
from typing import Any, ClassVar

import pytest

from actorkit import ActorRef, ActorSystem, Event, HandlerFailed, PersistentActor, State, applies, command, query

from .conftest import Recorder


class Noted(Event):
    pass


class Notes(State):
    count: int = 0

    @applies(Noted)
    def noted(self, event: Noted) -> None:
        self.count += 1


class Talkative(PersistentActor[Notes, Noted]):
    target: ClassVar[ActorRef[Any]]
    say: ClassVar[Callable[[ActorRef[Any]], object]]

    @command
    def note(self) -> None:
        self.emit(Noted())
        type(self).say(self.target)

    @query
    def count(self) -> int:
        return self.state.count


async def test_a_command_that_asks_a_plain_actor_fails_and_nothing_of_it_remains() -> None:
    async with ActorSystem() as system:
        actor = Recorder()
        Talkative.target, Talkative.say = system.spawn(lambda: actor, "plain"), lambda ref: ref.ask("early")
        entity = system.get(Talkative, "one")
        with pytest.raises(HandlerFailed) as failed:
            await entity.note()
        assert isinstance(failed.value.__cause__, RuntimeError)
        assert "plain actor" in str(failed.value.__cause__)
        assert await entity.count() == 0
        await Talkative.target.ask("late")
        assert actor.seen == ["late"]


async def test_a_plain_actor_calls_entities_and_answers_with_what_they_say() -> None:
    async with ActorSystem() as system:
        Talkative.say = id
        Talkative.target = system.spawn(Recorder)

        async def twice(_: Recorder) -> int:
            entity = system.get(Talkative, "one")
            await entity.note()
            await asyncio.gather(entity.note(), entity.note())
            return await entity.count()

        assert await Talkative.target.ask(twice) == 3
