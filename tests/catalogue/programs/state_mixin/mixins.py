class Rounding:
    __slots__ = ()
    step = 5

    def rounded(self, amount: int) -> int:
        return amount - amount % self.step
