"""A value that the tests of the inbox post."""

import msgspec


class Fruit(msgspec.Struct, frozen=True):
    name: str

    def __post_init__(self) -> None:
        {"apple": 1, "pear": 2}[self.name]
