class Tariff:
    def price(self, units: int) -> int:
        return self.base() + 7 * units

    def base(self) -> int:
        return 100


class NightTariff(Tariff):
    def base(self) -> int:
        return super().base() // 2


TARIFF: Tariff = NightTariff()
