from ..registry import charge  # noqa: TID252


@charge
def packaging(units: int) -> int:
    return 2 * units
