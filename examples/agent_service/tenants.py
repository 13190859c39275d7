"""Tenant: the entity that holds a token budget and counts its use."""

from pydantic import BaseModel

from actorkit import Event, PersistentActor, Rejected, State, applies, command, query


class OverBudget(Rejected, code="agent-over-budget"):
    """The tenant has used all of its tokens."""


class Usage(BaseModel, frozen=True):
    requests: int = 0
    tokens: int = 0

    def plus(self, tokens: int) -> Usage:
        return Usage(requests=self.requests + 1, tokens=self.tokens + tokens)


class Account(BaseModel):
    budget: int
    used: Usage


class BudgetSet(Event):
    tokens: int


class Charged(Event):
    turn: str
    tokens: int


class Reported(Event):
    pass


class Ledger(State):
    budget: int = 0
    used: Usage = Usage()
    unreported: Usage = Usage()

    @applies(BudgetSet)
    def budget_set(self, event: BudgetSet) -> None:
        self.budget = event.tokens

    @applies(Charged)
    def charged(self, event: Charged) -> None:
        self.used, self.unreported = self.used.plus(event.tokens), self.unreported.plus(event.tokens)

    @applies(Reported)
    def reported(self, _: Reported) -> None:
        self.unreported = Usage()


class Tenant(PersistentActor[Ledger, BudgetSet | Charged | Reported], name="AgentTenant"):
    @command
    def set_budget(self, tokens: int) -> None:
        self.emit(BudgetSet(tokens))

    @query
    def check_budget(self) -> None:
        if self.state.used.tokens >= self.state.budget:
            raise OverBudget("The token budget is used up.", budget=self.state.budget, used=self.state.used.tokens)

    @command
    def charge(self, turn: str, tokens: int) -> None:
        """Never rejects: the provider has billed these tokens already."""
        self.emit(Charged(turn, tokens))

    @command
    def close_period(self) -> Usage:
        """Returns the usage since the last report."""
        usage = self.state.unreported
        self.emit(Reported())
        return usage

    @query
    def account(self) -> Account:
        return Account(budget=self.state.budget, used=self.state.used)
