"""Declared types as SQL columns, by SQLAlchemy Core, and rows on their way there and back."""

from __future__ import annotations

import json
import types
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from math import isnan
from typing import Any, Final, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import msgspec
import sqlalchemy as sa

from actorkit.projection.table import Table

__all__ = ["Columns", "is_text"]


class _Moment(sa.types.TypeDecorator[datetime]):
    """A time with a zone, which SQLite does not know; it comes back in UTC."""

    impl = sa.DateTime(timezone=True)
    cache_ok = True

    def process_bind_param(self, value: datetime | None, dialect: sa.Dialect) -> datetime | None:
        return None if value is None else value.astimezone(UTC)

    def process_result_value(self, value: datetime | None, dialect: sa.Dialect) -> datetime | None:
        return value.replace(tzinfo=UTC) if value is not None and value.tzinfo is None else value


class _Exact(sa.types.TypeDecorator[Decimal]):
    """A decimal number. SQLite has none, but keeps 15 digits of a number exactly, and sorts by them."""

    impl = sa.Numeric
    cache_ok = True

    def load_dialect_impl(self, dialect: sa.Dialect) -> sa.types.TypeEngine[Any]:
        exact: sa.types.TypeEngine[Any] = sa.Numeric()
        return dialect.type_descriptor(sa.Numeric(asdecimal=False) if dialect.name == "sqlite" else exact)

    def process_result_value(self, value: Any, dialect: sa.Dialect) -> Decimal | None:
        return None if value is None else Decimal(repr(value)) if isinstance(value, float) else Decimal(value)


class _EnumByValue(sa.types.TypeDecorator[Enum]):
    """A member of an enum, by its value: text or a whole number."""

    impl = sa.Text
    cache_ok = True

    def __init__(self, enum: type[Enum]) -> None:
        super().__init__()
        self.enum = enum

    def load_dialect_impl(self, dialect: sa.Dialect) -> sa.types.TypeEngine[Any]:
        has_text = all(isinstance(each.value, str) for each in self.enum)
        return dialect.type_descriptor(sa.Text() if has_text else sa.BigInteger())

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        return None if value is None else self.enum(value).value

    def process_result_value(self, value: Any, dialect: sa.Dialect) -> Enum | None:
        return None if value is None else self.enum(value)


_TYPES: Final[dict[Any, Any]] = {
    str: sa.Text(),
    int: sa.BigInteger(),
    float: sa.Double(),
    bool: sa.Boolean(),
    bytes: sa.LargeBinary(),
    datetime: _Moment(),
    date: sa.Date(),
    Decimal: _Exact(),
    UUID: sa.Uuid(),
}


class Columns:
    """The SQL table of one version of a ``Table``, and rows on their way to it and back."""

    def __init__(self, table: type[Table], dialect: str) -> None:
        self.row = table
        self._rounds = dialect == "sqlite"
        """Numbers with more than 15 digits."""
        hints = get_type_hints(table)
        self._json: dict[str, Any] = {}
        """Fields that are kept as JSON, and their types."""
        self._plain: dict[str, tuple[Any, type[Any]]] = {}
        """All others: what is declared, and that without ``None``."""
        columns = [self._column(name, hints[name]) for name in table.__struct_fields__]
        self.moments = [name for name, (_, type_) in self._plain.items() if type_ is datetime]
        keys = [name for name in (table.key_name, table.version_name) if name is not None]
        self.sql = sa.Table(
            f"{table.table_name}_{table.table_version}", sa.MetaData(), *columns, sa.PrimaryKeyConstraint(*keys)
        )
        for index in table.indexes:
            sa.Index("_".join((self.sql.name, *index)), *(self.sql.c[column] for column in index))
        self.key = self.sql.c[table.key_name]
        self.version = None if table.version_name is None else self.sql.c[table.version_name]

    def _column(self, name: str, declared: Any) -> sa.Column[Any]:
        is_key = name in (self.row.key_name, self.row.version_name)
        members = get_args(declared) if get_origin(declared) in (Union, types.UnionType) else (declared,)
        wanted = [member for member in members if member is not type(None)]
        type_ = _type_of(wanted[0]) if len(wanted) == 1 else None
        if type_ is None:
            self._json[name] = declared
            type_ = sa.JSON(none_as_null=True)
        else:
            self._plain[name] = declared, wanted[0]
        return sa.Column(name, type_, autoincrement=False, nullable=not is_key and len(wanted) < len(members))

    def to_sql(self, row: Table) -> dict[str, Any]:
        """Raises ``TypeError`` or ``ValueError`` for a value that a database would refuse, with all other rows."""
        values = msgspec.structs.asdict(row)
        for name, (declared, type_) in self._plain.items():
            _check(name, values[name], declared, type_)
            if self._rounds and type_ is Decimal and values[name] is not None:
                _check_digits(name, values[name])
        for name in self._json:
            values[name] = msgspec.to_builtins(values[name], str_keys=True)
            msgspec.convert(values[name], self._json[name], strict=False)
            json.dumps(values[name], allow_nan=False)
        return values

    def in_utc(self, row: Table) -> None:
        """Times come back in UTC, so they are at once: else a method could see the difference."""
        for name in self.moments:
            value = getattr(row, name)
            if isinstance(value, datetime) and value.tzinfo not in (None, UTC):
                setattr(row, name, value.astimezone(UTC))

    def of_sql(self, values: Any) -> Table:
        read = dict(values)
        for name, declared in self._json.items():
            read[name] = msgspec.convert(read[name], declared, strict=False)
        return self.row(**read)


def is_text(value: str) -> bool:
    """False for what PostgreSQL does not keep as text: NUL, and halves of characters."""
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return "\0" not in value


def _type_of(declared: Any) -> sa.types.TypeEngine[Any] | None:
    """``None``: it is kept as JSON."""
    if isinstance(declared, type) and issubclass(declared, Enum):
        values = [each.value for each in declared]
        is_plain = all(type(value) is str for value in values) or all(type(value) is int for value in values)
        return _EnumByValue(declared) if is_plain else None
    return _TYPES.get(declared)


def _check_digits(name: str, value: Decimal) -> None:
    if Decimal(repr(float(value))) != value:
        raise ValueError(f"{name} is {value}: SQLite keeps 15 digits of a number")


def _check(name: str, value: Any, declared: Any, type_: Any) -> None:
    if value is None and type_ is not declared:
        return
    if value is None or (type(value) is not type_ and not isinstance(value, (int, float) if type_ is float else type_)):
        raise TypeError(f"{name} is {value!r}, and not of the type {declared}")
    if type_ is int:
        if not -(2**63) <= value < 2**63:
            raise ValueError(f"{name} is {value}, which needs more than 64 bits")
    elif type_ is str:
        if not is_text(value):
            raise ValueError(f"{name} has NUL or half a character, which a database does not keep")
    elif type_ is float and isnan(value):
        raise ValueError(f"{name} is no number, which SQLite does not keep")
    elif type_ is datetime and value.tzinfo is None:
        raise ValueError(f"{name} is {value}, without a time zone: a table keeps moments, not readings of some clock")
