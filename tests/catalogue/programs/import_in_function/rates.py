def interest(balance: int) -> int:
    return balance // 50
