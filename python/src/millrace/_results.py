"""Reads a job's Arrow stream without pyarrow, and converts it to Python values.

A chunk is a record batch, and a column is one of its arrays. Both are nanoarrow's `CArray`. They come
straight from the stream, so their offset is 0.
"""

from __future__ import annotations

import io
import json
import struct
from collections.abc import Iterator
from itertools import pairwise
from typing import IO, Any

_RECORD_BATCH = 3  # the type of an IPC message
MAX_EXACT = 2**53  # floats round larger integers


def chunks(output: IO[bytes]) -> Iterator[Any]:
    """Yields the chunks of an Arrow IPC stream. The caller must then check that the job succeeded.

    nanoarrow swallows a KeyboardInterrupt while it waits for a file, so it only gets whole messages.
    """
    import nanoarrow as na

    ready, stream = io.BytesIO(), None
    while len(prefix := output.read(8)) == 8 and (size := int.from_bytes(prefix[4:], "little")):
        if len(header := output.read(size)) < size:
            return
        body_size = _header_field(header, 3, "<q")
        ready.write(prefix + header)
        if ready.write(output.read(body_size)) < body_size:
            return
        if _header_field(header, 1, "<B") == _RECORD_BATCH:
            ready.seek(0)
            if stream is None:
                stream = na.c_array_stream(na.ArrayStream.from_readable(ready))
            chunk = stream.get_next()
            ready.seek(0)
            ready.truncate()
            yield chunk


def _header_field(header: bytes, number: int, code: str) -> int:
    """Returns a field of an IPC message's flatbuffer; 0 if it is absent."""

    def at(position: int, code: str) -> int:
        return int(struct.unpack_from(code, header, position)[0])

    table = at(0, "<I")
    vtable, slot = table - at(table, "<i"), 4 + 2 * number
    offset = at(vtable + slot, "<H") if slot < at(vtable, "<H") else 0
    return at(table + offset, code) if offset else 0


def metadata(column: Any, key: bytes) -> bytes:
    """Returns an entry of a column's metadata; empty if it is absent."""
    found = column.schema.metadata
    return bytes(dict(found.items()).get(key, b"")) if found else b""


def with_nulls(column: Any, items: list[Any]) -> list[Any]:
    """Replaces the items with None where the column is NULL."""
    if not column.null_count:
        return items
    valid = column.view().buffer(0).elements(0, len(column))
    return [item if present else None for item, present in zip(items, valid, strict=True)]


def list_bounds(column: Any) -> list[tuple[int, int]]:
    """Returns the start and the end of each list in the column's child."""
    kind = column.schema.format
    if kind.startswith("+w:"):
        size = int(kind[3:])
        return [(i * size, (i + 1) * size) for i in range(len(column))]
    return list(pairwise(memoryview(column.view().buffer(1))[: len(column) + 1]))


def names_of(chunk: Any) -> list[str]:
    """Returns the names of the columns, as keys of a `dict`."""
    names = [child.name for child in chunk.schema.children]
    if len(set(names)) < len(names):
        raise ValueError(f"several columns are named {max(names, key=names.count)!r}: rename them with AS")
    return names


def values(column: Any) -> list[Any]:
    """Returns the Python values of a column. Those of a chunk are its records."""
    import nanoarrow as na

    kind = column.schema.format
    if not len(column):
        return []
    if kind == "+s":
        names = names_of(column)
        rows = zip(*map(values, column.children), strict=True)
        return with_nulls(column, [dict(zip(names, row, strict=True)) for row in rows])
    if kind == "+m":
        entries = column.child(0)
        pairs = list(zip(*map(values, entries.children), strict=True))
        collect = list if entries.child(0).n_children else dict  # a nested key can't be hashed
        return with_nulls(column, [collect(pairs[start:end]) for start, end in list_bounds(column)])
    if kind.startswith(("+l", "+L", "+w")):
        items = values(column.child(0))
        return with_nulls(column, [items[start:end] for start, end in list_bounds(column)])
    if kind.startswith("d:"):
        return with_nulls(column, _decimals(column))
    if extension := metadata(column, b"ARROW:extension:name"):
        return _extension_values(column, extension)
    if kind.startswith(("tdD", "ts")):
        return _times(column)
    plain = list(na.Array(column).iter_py())
    return [value and _interval(*value) for value in plain] if kind == "tin" else plain


def _times(column: Any) -> list[Any]:
    """Converts dates or timestamps. Infinite ones become Python's `min` and `max`."""
    from array import array
    from datetime import date, datetime, timezone

    import nanoarrow as na

    kind = column.schema.format
    if kind == "tdD":
        code, ends = "i", {2**31 - 1: date.max, 1 - 2**31: date.min}
    else:
        zone = None if kind.endswith(":") else timezone.utc
        last, first = datetime.max.replace(tzinfo=zone), datetime.min.replace(tzinfo=zone)
        code, ends = "q", {2**63 - 1: last, 1 - 2**63: first}
    stored = with_nulls(column, memoryview(column.view().buffer(1))[: len(column)].tolist())
    numbers = array(code, [0 if number is None or number in ends else number for number in stored])
    finite = na.Array(na.c_array_from_buffers(column.schema, len(column), [None, numbers])).iter_py()
    return with_nulls(column, list(map(ends.get, stored, finite)))


def _decimals(column: Any) -> list[Any]:
    """Converts decimals, whose sign nanoarrow ignores. Those without a fraction become `int`."""
    from decimal import Decimal

    scale = int(column.schema.format.split(",")[1])
    stored = column.view().buffer(1).elements(0, len(column))
    numbers = [int.from_bytes(item, "little", signed=True) for item in stored]
    return [Decimal(f"{number}E{-scale}") for number in numbers] if scale else numbers


def _interval(months: int, days: int, nanoseconds: int) -> Any:
    """Converts an interval. A month has 30 days, as in SQL's comparisons."""
    from datetime import timedelta

    return timedelta(days=30 * months + days, microseconds=nanoseconds // 1000)


def _extension_values(column: Any, extension: bytes) -> list[Any]:
    from uuid import UUID

    import nanoarrow as na

    storage = column.schema.modify(metadata={})
    stored = values(na.c_array_from_buffers(storage, len(column), column.view().buffers, column.null_count))
    converters: dict[bytes, Any] = {
        b"arrow.uuid": lambda value: UUID(bytes=value),
        b"arrow.json": json.loads,
        b"arrow.bool8": bool,
    }
    convert = converters.get(extension)
    return [None if value is None else convert(value) for value in stored] if convert else stored


def is_wide_integer(kind: str) -> bool:
    """Reports whether an Arrow format is that of HUGEINT, which every sum of integers has."""
    return kind in ("d:38,0", "d:38,0,128")


def to_pandas(table: Any) -> Any:
    """Converts a pyarrow table. Integers with NULLs become floats only if no digit is lost."""
    frame = table.to_pandas()
    for i, column in enumerate(table.columns):
        nullable = {"int64": "Int64", "uint64": "UInt64"}.get(str(column.type))
        if nullable and column.null_count and frame.iloc[:, i].abs().max() >= MAX_EXACT:
            frame.isetitem(i, column.to_pandas(integer_object_nulls=True).astype(nullable))
    return frame


def for_frames(result: IO[bytes]) -> Any:
    """Reads a whole Arrow stream, and converts the columns that DataFrames can't compute with."""
    import nanoarrow as na

    stream = na.c_array_stream(na.ArrayStream.from_readable(result))
    schema = stream.get_schema()
    fields, parts = list(schema.children), [(len(chunk), list(chunk.children)) for chunk in stream]
    for i, field in enumerate(fields):
        if field.format != "tin" and not is_wide_integer(field.format):
            continue
        narrow = field.modify(format="tDu" if field.format == "tin" else "l", metadata={})
        try:
            converted = [_in_64_bits(columns[i], narrow) for _, columns in parts]
        except OverflowError:
            continue
        fields[i] = narrow
        for (_, columns), column in zip(parts, converted, strict=True):
            columns[i] = column
    schema = schema.modify(children=fields)
    rebuilt = [na.c_array_from_buffers(schema, n, [None], children=columns) for n, columns in parts]
    return na.ArrayStream(na.Array.from_chunks(rebuilt, None if rebuilt else schema))


def _in_64_bits(column: Any, field: Any) -> Any:
    from array import array

    import nanoarrow as na

    items = values(column)
    if field.format == "tDu":
        items = [item and item // item.resolution for item in items]
    valid = na.c_buffer([item is not None for item in items], na.bool_()) if column.null_count else None
    return na.c_array_from_buffers(field, len(items), [valid, array("q", [item or 0 for item in items])])
