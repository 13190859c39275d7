from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Crate:
    side: int

    @cached_property
    def volume(self) -> int:
        return self.side**2 * 10
