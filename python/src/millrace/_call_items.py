"""Turns the items of one call into requests, and the responses into values. It does no I/O."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any

from ._errors import JobError, item_error
from .v1 import job_service_pb2 as pb

# The limits of a request, as in internal/contract/callspec.
MAX_ITEMS = 1000
MAX_BYTES = 3 << 20

_BYTES, _TEXT, _JSON = pb.VALUE_ENCODING_BYTES, pb.VALUE_ENCODING_TEXT, pb.VALUE_ENCODING_JSON
_BYTES_TYPES = (bytes, bytearray, memoryview)
_SCALAR_TYPES = frozenset((str, int, float, bool, type(None)))
_JSON_TYPES = _SCALAR_TYPES | {dict, list}
_PLAIN_DTYPE_KINDS = "biufUTO"  # `tolist` turns other kinds, such as times, into numbers without a unit


class CallItems:
    """The items of one call, and their values so far.

    Attributes:
        parts: The encoding and the indexes of the items in each request that is unanswered, the next last.
        values: Each item's value or error.
    """

    __slots__ = ("_data", "_items", "_returns_exceptions", "parts", "values")

    def __init__(self, items: Iterable[Any], return_exceptions: bool) -> None:
        self._items = items = items.copy() if type(items) is list else _to_list(items)
        self._returns_exceptions = return_exceptions
        self._data = data = list(map(_encode, items))
        self.values: list[Any] = [None] * len(items)
        self.parts: list[tuple[pb.ValueEncoding, Sequence[int]]]
        if len(data) == 1 and len(data[0]) <= MAX_BYTES:
            self.parts = [(_encoding_of(items[0]), (0,))]
        else:
            self.parts = self._split()[::-1]

    def _split(self) -> list[tuple[pb.ValueEncoding, Sequence[int]]]:
        """Divides the items among requests, each of which has one encoding."""
        if (even_parts := self._split_by_count()) is not None:
            return even_parts

        parts: list[tuple[pb.ValueEncoding, Sequence[int]]] = []
        open_parts: dict[pb.ValueEncoding, tuple[list[int], int]] = {}  # the indexes and their bytes
        for index, data in enumerate(self._data):
            if len(data) > MAX_BYTES:
                self._fail(index, f"the item has {len(data):,} bytes, but a call takes 3 MiB: pass its URL")
                continue
            encoding = _encoding_of(self._items[index])
            indexes, size = open_parts.get(encoding) or ([], 0)
            if not indexes or len(indexes) == MAX_ITEMS or size + len(data) > MAX_BYTES:
                indexes, size = [], 0
                parts.append((encoding, indexes))
            indexes.append(index)
            open_parts[encoding] = indexes, size + len(data)
        return parts

    def _split_by_count(self) -> list[tuple[pb.ValueEncoding, Sequence[int]]] | None:
        """Divides small JSON items without a step for each item. For other items, it returns None."""
        if not _JSON_TYPES.issuperset(map(type, self._items)):
            return None
        if max(map(len, self._data), default=0) * MAX_ITEMS > MAX_BYTES:
            return None
        indexes = range(len(self._data))
        return [(_JSON, indexes[start : start + MAX_ITEMS]) for start in indexes[::MAX_ITEMS]]

    def next_request(self, name: str, user: str, labels: Mapping[str, str] | None) -> bytes:
        """Returns the encoded CallRequest for the next part."""
        encoding, indexes = self.parts[-1]
        items = map(self._data.__getitem__, indexes)
        request = pb.CallRequest(function=name, items=items, encoding=encoding, user=user)
        if labels:
            request.worker_labels.update(labels)
        return request.SerializeToString()  # type: ignore[no-any-return]

    def record_response(self, response: bytes) -> None:
        """Decodes the CallResponse for the next part. It raises an item's error, unless errors are values."""
        sent_as, indexes = self.parts.pop()
        outcomes = pb.CallResponse.FromString(response).outcomes
        if len(outcomes) != len(indexes):
            raise JobError(f"the coordinator has answered {len(indexes)} items with {len(outcomes)} outcomes")

        crowded_out = []
        for index, outcome in zip(indexes, outcomes[:], strict=True):  # a slice is faster to iterate
            if outcome.HasField("failure"):
                if len(indexes) > 1 and outcome.is_crowded_out:
                    crowded_out.append(index)
                else:
                    self._fail(index, outcome.failure.message, outcome.failure.detail)
                continue
            values, encoding = outcome.values, outcome.encoding
            try:
                if len(values) == 1:
                    self.values[index] = _decode(values[0], encoding)
                else:
                    self.values[index] = tuple(_decode(value, encoding) for value in values)
            except (ValueError, RecursionError) as problem:
                self._fail(index, f"cannot decode the function's value ({problem}): let it return bytes")

        if crowded_out:  # send them again, in parts of as many items as have fitted
            size = max(len(indexes) - len(crowded_out), 1)
            self.parts += [(sent_as, crowded_out[n : n + size]) for n in range(0, len(crowded_out), size)]

    def _fail(self, index: int, message: str, trace: str = "") -> None:
        error = item_error(self._items[index], message, trace)
        if not self._returns_exceptions:
            raise error
        self.values[index] = error


def _to_list(items: Iterable[Any]) -> list[Any]:
    """Refuses a container whose iteration would yield something else than the caller means."""
    kind = type(items).__name__
    if isinstance(items, (str, *_BYTES_TYPES, Mapping)) or not isinstance(items, Iterable):
        raise TypeError(f"call takes a list of items, not one {kind}: pass [item]")
    if isinstance(items, Set) and not hasattr(items, "mapping"):  # a view of a dict has an order
        raise TypeError(f"call returns values in the order of its items, which a {kind} lacks: pass a list")
    if hasattr(items, "columns"):
        raise TypeError(f"call takes a list of items, not a {kind}: pass a list of its rows, or one column")
    return list(items)


def _encoding_of(item: Any) -> pb.ValueEncoding:
    return _BYTES if isinstance(item, _BYTES_TYPES) else _JSON


def _encode(item: Any) -> bytes:
    if isinstance(item, _BYTES_TYPES):
        return bytes(item)
    if type(item) is int:
        return b"%d" % item
    try:
        text = _to_json(item)
        if "{" in text:
            _check_keys(item)
        return text.encode()
    except (TypeError, ValueError) as problem:
        kind = TypeError if isinstance(problem, TypeError) else ValueError
        advice = "convert it to plain values, or pass the whole item as bytes"
        raise kind(f"cannot send the item {item!r:.100} as JSON ({problem}): {advice}") from None


def _to_plain(value: Any) -> Any:
    """Converts one level of a value that the json module doesn't know."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if hasattr(value, "__array_interface__") and hasattr(value, "tolist"):
        if value.dtype.kind not in _PLAIN_DTYPE_KINDS or value.dtype.char == "g":  # g is a long double
            raise TypeError(f"JSON has no type for {value.dtype}")
        return value.tolist()
    raise TypeError(f"JSON has no type for {type(value).__name__}")


_to_json = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_to_plain
).encode


def _check_keys(value: Any) -> None:
    """Refuses keys other than strings, which the json module would silently turn into strings."""
    if isinstance(value, dict):
        for key in value:
            if not isinstance(key, str):
                raise TypeError(f"the key {key!r} is not a string")
        value = value.values()
    elif isinstance(value, (str, int, float)) or value is None:
        return
    elif not isinstance(value, (list, tuple)):
        value = [_to_plain(value)]

    if not _SCALAR_TYPES.issuperset(map(type, value)):
        for member in value:
            _check_keys(member)


_parse_json_prefix = json.JSONDecoder().raw_decode


def _decode(value: bytes, encoding: int) -> Any:
    if encoding != _JSON:
        return value.decode() if encoding == _TEXT else value

    # For a small value, json.loads spends most of its time on looking for whitespace, which is rarely there.
    text = value.decode()
    try:
        parsed, end = _parse_json_prefix(text)
    except json.JSONDecodeError:
        return json.loads(text)
    return parsed if end == len(text) else json.loads(text)
