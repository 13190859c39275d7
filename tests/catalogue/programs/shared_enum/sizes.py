from enum import StrEnum


class Size(StrEnum):
    SMALL = ("small", 20)
    LARGE = ("large", 50)

    def __new__(cls, value: str, litres: int):
        member = str.__new__(cls, value)
        member._value_ = value
        member.litres = litres
        return member
