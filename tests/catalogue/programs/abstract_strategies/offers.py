from abc import ABC, abstractmethod


class Offer(ABC):
    @abstractmethod
    def payable(self, units: int) -> int: ...


class FullPrice(Offer):
    def payable(self, units: int) -> int:
        return units


class OneFree(Offer):
    def __init__(self, every: int) -> None:
        self._every = every

    def payable(self, units: int) -> int:
        return units - units // self._every


OFFERS: dict[str, Offer] = {"soap": OneFree(every=3)}
