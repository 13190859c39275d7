from ._tax import with_tax as gross

__all__ = ["gross"]
