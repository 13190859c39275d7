from enum import Enum


class Tier(Enum):
    BASIC = "basic"
    GOLD = "gold"

    @property
    def cashback_percent(self) -> int:
        return {Tier.BASIC: 1, Tier.GOLD: 5}[self]
