"""An entity inherits its handlers from another module, and overrides a hook of the view."""

from .base import Venue


class EntityInheritance(Venue):
    def capacity(self) -> int:
        return super().capacity() + self.standing_places()

    def standing_places(self) -> int:
        return 200


# /// catalogue
# old = "return 200"
# new = "return 250"
# before = 269
# after = 319
# ///
