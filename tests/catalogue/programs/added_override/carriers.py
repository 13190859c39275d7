from .base import Carrier


class Courier(Carrier):
    name = "courier"
