def capped(at: int):
    def decorate(function):
        return lambda amount: min(at, function(amount))

    return decorate


@capped(at=50)
def refund(amount: int) -> int:
    return amount * 2
