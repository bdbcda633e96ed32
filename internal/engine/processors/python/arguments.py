"""Makes the values that the engine's pickles name. The engine decides which value an Arrow type becomes.

This file is part of the runner, and of the package as `millrace._arguments`. So it must run in Python 3.8,
and imports a package only where a value needs it.
"""

from __future__ import annotations

import _pickle
import _thread
import datetime
import functools
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import IO, Any

sys.modules.setdefault("_millrace_arguments", sys.modules[__name__])  # the name in pickles


def receive(source: IO[bytes]) -> Callable[[], Any]:
    """Reads one message, and returns the function that makes its value. Arrays are read in place."""

    def fill(buffer: Any) -> Any:
        if source.readinto(buffer) < len(buffer):  # type: ignore[attr-defined]
            raise EOFError
        return buffer

    def size() -> int:
        return int.from_bytes(fill(bytearray(8)), "little")

    pickled, *buffers = [fill(bytearray(size())) for _ in range(size())]
    return lambda: _pickle.loads(pickled, buffers=buffers)


class BadRecord(ValueError):
    """A record has a value that Python can't get."""


def refuse(reason: str) -> None:
    raise BadRecord(reason)


class _Unread:
    """Stands for a content in a File. `fetch` returns a list with each file's bytes, or why it can't."""

    def __init__(self, fetch: Callable[[], Any]) -> None:
        self.fetch, self.lock = fetch, _thread.allocate_lock()
        self.contents: Any = None

    def __repr__(self) -> str:
        return "<not read yet>"

    def read(self) -> Any:
        with self.lock:
            self.contents = self.contents or self.fetch()
        if self.contents is None:
            raise RuntimeError(
                "a file can be read only in its own call and process: keep dict(record) instead"
            )
        if isinstance(self.contents, str):
            refuse(self.contents)
        return self.contents


class File(dict):  # type: ignore[type-arg]
    """A file's record, or a numpy batch of files. `bytes` is another name for the key `content`.

    Each method that gives out the content reads it first.
    """

    _is_batch = False

    def _key(self, key: Any) -> Any:
        return "content" if key == "bytes" and not super().__contains__(key) and "content" in self else key

    def _read(self, key: Any = "content") -> Any:
        """Reads the value of a key if necessary, and returns the key's own name."""
        key = self._key(key)
        if type(value := super().get(key)) is _Unread:
            self[key] = objects(value.read()) if self._is_batch else value.read()[0]
        return key

    def _whole(self) -> Any:
        self._read()
        return super()

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(self._read(key))

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(self._read(key), default)

    def pop(self, key: Any, *default: Any) -> Any:
        return super().pop(self._read(key), *default)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        return super().setdefault(self._read(key), default)

    def __delitem__(self, key: Any) -> None:
        super().__delitem__(self._key(key))

    def __contains__(self, key: Any) -> bool:
        return super().__contains__(self._key(key))

    def __iter__(self) -> Any:  # because of this method, dict(file) and {**file} call __getitem__
        return super().__iter__()

    def items(self) -> Any:
        return self._whole().items()

    def values(self) -> Any:
        return self._whole().values()

    def popitem(self) -> Any:
        return self._whole().popitem()

    def __eq__(self, other: object) -> bool:
        return other == dict(self)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __reduce__(self) -> Any:  # another process may lack this module
        return dict, (dict(self),)

    def copy(self) -> File:
        copied = File(super().items())
        copied._is_batch = self._is_batch
        return copied


def unread(values: dict[str, Any], fetch: Callable[[Any], Any], request: Any) -> File:
    """Returns a File whose content is `fetch(request)`."""
    file = File(values, content=_Unread(lambda: fetch(request)))
    file._is_batch = values.get("content") is not None
    return file


class Timestamp(datetime.datetime):
    """A datetime that keeps the nanoseconds of its column. Arithmetic ignores them."""

    nanosecond = 0

    def __reduce_ex__(self, protocol: Any) -> Any:
        return (*super().__reduce_ex__(protocol), vars(self))


def timestamp(time: datetime.datetime, nanosecond: int) -> Timestamp:
    exact = Timestamp.combine(time, time.timetz())
    exact.nanosecond = nanosecond
    return exact


def zone(name: str) -> datetime.tzinfo | None:
    """Returns a time zone; UTC if this Python doesn't know it."""
    try:
        if name[0] in "+-":
            return datetime.datetime.strptime(name, "%z").tzinfo
        import os
        import zoneinfo

        # On a host without time zone data, TZ names a file that the worker has written.
        own = os.environ.get("TZ", "")
        if own.startswith(":/") and own.endswith("/" + name):
            folder = own[1 : -len(name) - 1]
            if folder not in zoneinfo.TZPATH:
                zoneinfo.reset_tzpath([*zoneinfo.TZPATH, folder])
        return zoneinfo.ZoneInfo(name)
    except (ImportError, LookupError, OSError, ValueError):
        return datetime.timezone.utc


def array(dtype: str, shape: Any, data: bytearray, nulls: bytearray | None) -> Any:
    """Returns a numpy array, or lists without numpy. `nulls` has a byte for each item."""
    try:
        import numpy
    except ImportError:
        return _lists(dtype, shape, data, nulls)
    if type(data) is not bytearray:  # an untrusted pickle may call this function
        raise TypeError("a malformed array")
    values = numpy.frombuffer(data, dtype).reshape(shape)
    if nulls is None:
        return values
    mask = numpy.frombuffer(nulls, bool).reshape(shape)
    if values.dtype.kind in "Mm":
        values[mask] = "NaT"
        return values
    values[mask] = numpy.nan if values.dtype.kind == "f" else 0  # for code that drops the mask
    return _masked_type()(values, mask)


@functools.lru_cache(None)
def _masked_type() -> Any:
    """Returns a masked array's type in which the tests for NaN find NULL. Other tools give NaN for NULL."""
    import numpy

    class MaskedArray(numpy.ma.MaskedArray):  # type: ignore[misc,type-arg,unused-ignore]
        def __array_wrap__(self, result: Any, context: Any = None, *more: Any) -> Any:
            wrapped: Any = super().__array_wrap__(result, context, *more)
            if context and context[0] in (numpy.isnan, numpy.isfinite):
                return numpy.ma.filled(wrapped, context[0] is numpy.isnan)
            return wrapped

        def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
            if function is numpy.nan_to_num:
                result = function(self.data, *args[1:], **kwargs)
                if result.dtype.kind != "f":  # floats have NaN below the mask
                    result[numpy.ma.getmaskarray(self)] = kwargs.get("nan", 0)
                if numpy.may_share_memory(result, self.data):
                    self.mask = False
                return result
            return super().__array_function__(function, types, args, kwargs)

        def __reduce__(self) -> Any:
            return self.view(numpy.ma.MaskedArray).__reduce__()

    return MaskedArray


class Numbers(list):  # type: ignore[type-arg]
    """An array on a machine without numpy. As a result, it is an array again."""


def _lists(dtype: str, shape: Any, data: bytearray, nulls: bytearray | None) -> Any:
    import struct

    items = (None if nulls and nulls[i] else v for i, (v,) in enumerate(struct.iter_unpack(dtype, data)))

    def nested(sizes: Any) -> Any:
        return [nested(sizes[1:]) for _ in range(sizes[0])] if sizes else next(items)

    return Numbers(nested(shape))


def objects(items: list[Any]) -> Any:
    """Returns a numpy array of one dimension, whatever the items are."""
    import numpy

    try:
        return numpy.fromiter(items, object, len(items))
    except ValueError:  # before numpy 1.23
        return numpy.frompyfunc(items.__getitem__, 1, 1)(numpy.arange(len(items)))


def other_array(items: list[Any]) -> Any:
    """Returns a numpy array of values that aren't numbers, or the list without numpy."""
    try:
        import numpy
    except ImportError:
        return items
    has_rows = all(type(item) is list for item in items)
    return numpy.array(items, object) if has_rows else objects(items)


def frame(columns: dict[str, Any]) -> Any:
    """Returns a pandas DataFrame. Masked arrays get pandas' own types with missing values."""
    import pandas

    kinds = {"b": pandas.arrays.BooleanArray, "f": pandas.arrays.FloatingArray}
    for name, values in columns.items():
        if type(values).__name__ == "MaskedArray":
            numbers = values.data.astype("f4") if values.dtype == "f2" else values.data
            columns[name] = kinds.get(values.dtype.kind, pandas.arrays.IntegerArray)(numbers, values.mask)
        elif values.dtype == object:  # pandas would guess another type
            columns[name] = pandas.Series(values, dtype=object, copy=False)
    return pandas.DataFrame(columns, copy=False)


def zoned(times: Any, zone: datetime.tzinfo) -> Any:
    import pandas

    return pandas.DatetimeIndex(times, tz="UTC").tz_convert(zone).array


def texts(bounds: bytearray, data: bytearray, valid: bytearray) -> Any:
    """Returns pandas' column for the buffers of Arrow's large strings."""
    at = memoryview(bounds).cast("q")
    rows = range(len(at) - 1)
    try:
        import pyarrow as pa
    except ImportError:
        return objects(
            [data[at[i] : at[i + 1]].decode() if valid[i >> 3] >> i % 8 & 1 else None for i in rows]
        )
    values = pa.LargeStringArray.from_buffers(len(rows), *map(pa.py_buffer, (bounds, data, valid)))
    return values.to_pandas()


def categories(codes: Any, names: list[str], ordered: bool) -> Any:
    import pandas

    return pandas.Categorical.from_codes(codes, names, ordered)


def polars_frame(stream: bytearray) -> Any:
    import polars

    return polars.read_ipc_stream(bytes(stream))


def arrow_table(stream: bytearray) -> Any:
    import pyarrow as pa

    return pa.ipc.open_stream(pa.py_buffer(stream)).read_all()
