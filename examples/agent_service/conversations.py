"""Conversation: the entity that orders the turns of one conversation and keeps their messages."""

from typing import Final

from actorkit import Event, PersistentActor, Rejected, State, applies, command, field, query

_HISTORY_MAX_CHARS: Final = 100_000
"""The agent sees the newest turns that fit."""


class TurnOpen(Rejected, code="agent-turn-open"):
    """The previous question has no answer yet."""


class Asked(Event):
    turn: str
    question: str


class Answered(Event):
    turn: str
    answer: str
    messages: str
    """The turn's messages, in the JSON format of Pydantic AI."""


class Abandoned(Event):
    turn: str


class Transcript(State):
    open_turn: str = ""
    history: list[str] = field(default_factory=list[str])

    @applies(Asked)
    def asked(self, event: Asked) -> None:
        self.open_turn = event.turn

    @applies(Answered)
    def answered(self, event: Answered) -> None:
        self.open_turn = ""
        self.history.append(event.messages)
        while sum(map(len, self.history)) > _HISTORY_MAX_CHARS:
            del self.history[0]

    @applies(Abandoned)
    def abandoned(self, _: Abandoned) -> None:
        self.open_turn = ""


class Conversation(PersistentActor[Transcript, Asked | Answered | Abandoned], name="AgentConversation"):
    @command
    def ask(self, turn: str, question: str) -> None:
        if self.state.open_turn:
            raise TurnOpen("The previous question has no answer yet.", turn=self.state.open_turn)
        self.emit(Asked(turn, question))

    @command
    def answer(self, turn: str, answer: str, messages: str) -> None:
        self.emit(Answered(turn, answer, messages))

    @command
    def abandon(self, turn: str) -> None:
        if self.state.open_turn == turn:
            self.emit(Abandoned(turn))

    @query
    def history(self) -> list[str]:
        return self.state.history
