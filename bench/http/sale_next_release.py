"""The capacity service with another fingerprint, as after a corrected ``@applies`` method. Its results are the same."""

import runpy

from examples.capacity_service.domain import Reserved
from examples.capacity_service.entity import Pool

if __name__ == "__main__":
    # A function's attributes are part of the fingerprint.
    Pool.entity_type.state.appliers[Reserved].release = "next"
    runpy.run_module("_actorkit_main", run_name="__main__")
