"""Derives the columns of a function's results from its return annotation."""

from __future__ import annotations

import dataclasses
import datetime
import functools
import inspect
import types
import typing
from collections import abc
from typing import Any

# datetime and Decimal are missing, because the time zone and the scale depend on the values.
TYPES = {
    bool: "BOOLEAN",
    int: "BIGINT",
    float: "DOUBLE",
    str: "VARCHAR",
    bytes: "BLOB",
    datetime.date: "DATE",
    datetime.timedelta: "INTERVAL",
}
_MANY = (list, abc.Iterable, abc.Iterator, abc.Generator, abc.AsyncIterator, abc.AsyncGenerator)


def columns_of(function: Any) -> str | None:
    """Returns the columns for `--columns`, or None unless the annotation determines every type.

    >>> class Page(typing.NamedTuple):
    ...     words: list[str] | None
    >>> def parse(line): ...
    >>> parse.__annotations__["return"] = list[Page]
    >>> columns_of(parse)
    '"words" VARCHAR[]'
    """
    while isinstance(function, functools.partial):
        function = function.func
    called = function if inspect.isroutine(function) else function.__call__
    if hasattr(called, "__wrapped__"):  # a decorator copies the annotation, but may change the result
        return None
    try:
        hint = _without_none(typing.get_type_hints(called)["return"])
        if typing.get_origin(hint) in _MANY:
            hint = typing.get_args(hint)[0]
        if hint in (str, bool, int, float):
            return f"{'line' if hint is str else 'value'} {TYPES[hint]}"
        return _fields(hint) or None
    except Exception:  # an annotation is arbitrary code
        return None


def _without_none(hint: Any) -> Any:
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        (hint,) = set(typing.get_args(hint)) - {type(None)}
    return hint


def _fields(record: Any) -> str:
    hints = typing.get_type_hints(record)
    if dataclasses.is_dataclass(record):
        names = [field.name for field in dataclasses.fields(record)]
    else:
        names = list(hints) if typing.is_typeddict(record) else record._fields
    return ", ".join('"{}" {}'.format(name.replace('"', '""'), _type(hints[name])) for name in names)


def _type(hint: Any) -> str:
    hint = _without_none(hint)
    if typing.get_origin(hint) is list:
        return _type(typing.get_args(hint)[0]) + "[]"
    return TYPES.get(hint) or f"STRUCT({_fields(hint)})"
