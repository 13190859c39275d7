"""Lets a test change the constants of a settings class."""

from functools import cache

from msgspec.structs import asdict


def tuned(settings, /, **changes):
    """Return settings, given as a class or an object, with other values for some fields and constants."""
    if isinstance(settings, type):
        settings = settings()
    fields = asdict(settings)
    constants = {name: changes.pop(name) for name in sorted(changes.keys() - fields.keys())}
    return _subclass(type(settings), **constants)(**fields | changes)


@cache
def _subclass(cls, /, **constants):
    if not constants:
        return cls
    unknown = [name for name in constants if not hasattr(cls, name)]
    assert not unknown, f"{cls.__name__} has no {unknown}"
    return type(cls)(cls.__name__, (cls,), constants)
