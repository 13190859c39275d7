from dataclasses import dataclass


@dataclass
class Tank:
    litres: int = 0

    @property
    def level(self) -> int:
        return self.litres

    @level.setter
    def level(self, litres: int) -> None:
        self.litres = min(litres, 300)
