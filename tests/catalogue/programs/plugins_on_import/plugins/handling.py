from ..registry import charge  # noqa: TID252


@charge
def handling(units: int) -> int:
    return 50
