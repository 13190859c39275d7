"""Stands for a library that is slow to import. It records each process that imports it."""

import os

with open("imports", "a") as file:
    file.write(f"{os.environ['ACTORKIT_NAME']} {os.getpid()}\n")


class Model:
    def render(self, scene: str) -> str:
        return scene.upper()
