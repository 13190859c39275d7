from dataclasses import dataclass
from functools import total_ordering


@total_ordering
@dataclass(frozen=True)
class Bid:
    item: str = ""
    price: int = 0

    def __lt__(self, other: "Bid") -> bool:
        return self.price < other.price
