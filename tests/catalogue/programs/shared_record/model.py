from dataclasses import dataclass


class Taxed:
    @property
    def gross(self) -> int:
        return self.net * 119


@dataclass(frozen=True)
class Line(Taxed):
    item: str
    net: int
