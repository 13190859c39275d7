"""The version and the form of actorkit, in a module that every layer may import."""

__version__ = "0.11.0"


def is_compiled() -> bool:
    """Return True if actorkit was installed from a compiled wheel, where this module is a C extension."""
    return not hasattr(is_compiled, "__code__")
