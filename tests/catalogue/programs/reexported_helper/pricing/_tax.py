PERCENT = 7


def with_tax(euros: int) -> int:
    return euros * (100 + PERCENT)
