from enum import Enum


class Product(Enum):
    TEA = ("leaf", 250)
    RICE = ("grain", 1000)
    SOAP = ("bar", 90)
    WINE = ("bottle", 1200)

    def __init__(self, form: str, grams: int) -> None:
        self.form = form
        self.grams = grams
