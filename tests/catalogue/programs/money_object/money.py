from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Money:
    cents: int = 0
    currency: str = "EUR"

    def __add__(self, other: "Money") -> "Money":
        return Money(self.cents + other.cents, self.currency)

    def subtract(self, other: "Money") -> "Money":
        return replace(self, cents=self.cents - other.cents)


FEE = Money(30)
