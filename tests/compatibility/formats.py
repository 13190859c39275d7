"""Describes the types of messages and records."""

from msgspec import inspect


def describe(info, found):
    """Names a type, and adds the fields of each record within it to ``found``."""
    if isinstance(info, inspect.StructType):
        name = info.tag or info.cls.__name__
        found[name] = [
            f"{field.name}: {describe(field.type, found)}{'' if field.required else ' = default'}"
            for field in info.fields
        ]
        return name
    if isinstance(info, inspect.EnumType):
        return f"enum{[member.value for member in info.cls]}"
    if isinstance(info, inspect.LiteralType):
        return f"literal{sorted(info.values)}"
    parts = [getattr(info, name) for name in ("key_type", "value_type", "item_type", "type") if hasattr(info, name)]
    parts += getattr(info, "item_types", ()) + getattr(info, "types", ())
    inner = ", ".join(describe(part, found) for part in parts)
    return type(info).__name__.removesuffix("Type").lower() + (f"[{inner}]" if inner else "")
