"""Describes a declared type to Pydantic, which then validates a whole value in one call.

Pydantic does not know structs, takes a dataclass instance as it is, and reads ``bytes`` from JSON as UTF-8, where our
JSON has base64. So each record is described as a ``TypedDict`` of its fields, with a function that builds the record
from them. All other types and all metadata go to Pydantic unchanged.

``description`` rewrites the type. ``objects`` adds what Python objects need, and ``json_text`` what JSON needs.
``once`` and ``recorded`` are variants of ``objects``, for a new value and for a call that a workflow replays.
These modules import Pydantic, so they are imported only for a type that has checks.
"""
