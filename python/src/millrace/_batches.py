"""Cuts a result into equal batches of numpy arrays, for training loops."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Generator, Iterable
from typing import Any

import numpy as np

from . import _results

# numpy's types, by Arrow's format up to its colon.
_DTYPES = {
    **{"c": "i1", "s": "i2", "i": "i4", "l": "i8", "C": "u1", "S": "u2", "I": "u4", "L": "u8"},
    **{"e": "f2", "f": "f4", "g": "f8"},
    **{"tdD": "M8[D]", "tss": "M8[s]", "tsm": "M8[ms]", "tsu": "M8[us]", "tsn": "M8[ns]"},
    **{"tDs": "m8[s]", "tDm": "m8[ms]", "tDu": "m8[us]", "tDn": "m8[ns]"},
}


def cut(chunks: Iterable[Any], size: int, drop_last: bool) -> Generator[dict[str, Any], None, None]:
    """Yields batches of `size` records. Their arrays are writable, and share no memory."""
    parts: list[dict[str, Any]] = []
    missing = size
    for chunk in filter(len, chunks):
        columns = dict(zip(_results.names_of(chunk), map(_array, chunk.children), strict=True))
        start = 0
        while count := min(missing, len(chunk) - start):
            parts.append({name: column[start : start + count] for name, column in columns.items()})
            start, missing = start + count, missing - count
            if not missing:
                yield _joined(parts)
                parts, missing = [], size
    if parts and not drop_last:
        yield _joined(parts)


def _joined(parts: list[dict[str, Any]]) -> dict[str, Any]:
    return {name: _concatenated([part[name] for part in parts]) for name in parts[0]}


def _concatenated(arrays: list[Any]) -> Any:
    if len({array.shape[1:] for array in arrays}) > 1:  # some have a NULL in place of an array
        return _stacked(_objects([row for array in arrays for row in array]))
    return _stacked(np.concatenate(_unrounded(arrays)))


def _exceeds_floats(array: Any) -> bool:
    return array.dtype.kind in "iu" and bool((abs(array.astype(float)) >= _results.MAX_EXACT).any())


def _unrounded(arrays: Any) -> Any:
    """Turns arrays into objects if joining them would round an integer."""
    if len({array.dtype for array in arrays}) > 1 and any(map(_exceeds_floats, arrays)):
        return [array.astype(object) for array in arrays]
    return arrays


def _stacked(rows: Any) -> Any:
    """Turns arrays of one shape into further dimensions. Many files store vectors as lists."""
    if rows.dtype != object or not len(rows):
        return rows
    alike = all(isinstance(row, np.ndarray) and row.shape == rows[0].shape for row in rows)
    return np.stack(rows) if alike else rows


def _objects(items: list[Any]) -> Any:
    return np.fromiter(items, object, len(items))


def _array(column: Any) -> Any:
    kind = column.schema.format.partition(":")[0]
    if kind in _DTYPES and column.dictionary is None:
        return _numbers(column, np.dtype(_DTYPES[kind]))
    if kind in ("+w", "+l", "+L") and len(column):
        return _lists(column)
    items = _results.values(column)
    if kind == "b" and not column.null_count:
        return np.array(items, bool)
    if _results.is_wide_integer(column.schema.format):
        with contextlib.suppress(OverflowError, TypeError):  # too large, or NULL
            return np.array(items, np.int64)
        if any(item and abs(item) >= _results.MAX_EXACT for item in items):
            return _objects([np.nan if item is None else item for item in items])
    return np.array(items, float) if kind == "d" else _objects(items)


def _numbers(column: Any, dtype: Any) -> Any:
    if not len(column):
        return np.empty(0, dtype)
    view = column.view()
    numbers = np.frombuffer(view.buffer(1), "i4" if dtype == "M8[D]" else dtype, len(column)).astype(dtype)
    if not column.null_count:
        return numbers
    valid = np.unpackbits(np.frombuffer(view.buffer(0), "u1"), count=len(column), bitorder="little")
    if _exceeds_floats(numbers[valid == 1]):
        numbers = numbers.astype(object)
    return np.where(valid, numbers, np.array("NaT", dtype) if dtype.kind in "Mm" else np.nan)


def _lists(column: Any) -> Any:
    items, kind = _array(column.child(0)), column.schema.format
    if not kind.startswith("+w:"):
        rows = [_stacked(items[start:end]) for start, end in _results.list_bounds(column)]
        return _objects(_results.with_nulls(column, rows))
    shape = [int(kind[3:]), *items.shape[1:]]
    if _results.metadata(column, b"ARROW:extension:name") == b"arrow.fixed_shape_tensor":
        shape = json.loads(_results.metadata(column, b"ARROW:extension:metadata"))["shape"]
    tensor = items.reshape(len(column), *shape)
    return _objects(_results.with_nulls(column, list(tensor))) if column.null_count else tensor
