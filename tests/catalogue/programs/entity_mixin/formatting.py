class Formatting:
    unit = "pieces"

    def with_unit(self, number: int) -> str:
        return f"{number:,} {self.unit}"
