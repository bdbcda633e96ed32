"""Sends the items of an iterable to a stream, as JSON lines on the binary's standard input.

The end of that input makes the job close its windows and succeed, so it must never happen by accident. A pipe
would end as soon as the caller closes it or dies. The input is therefore a socket, of which the binary also
inherits the caller's side, so that only an explicit `shutdown` after the last item ends it.
"""

from __future__ import annotations

import contextlib
import json
import re
import reprlib
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from types import GeneratorType
from typing import Any

from . import _plain

_MAX_BUFFERED_BYTES = 256 << 10  # the iterator isn't advanced while this much is waiting to be sent

_values: Any = _plain  # it has no annotations


class Items:
    """The iterable that a stream reads."""

    def __init__(self, iterable: Iterable[Any]) -> None:
        self._iterable = iterable
        self._last_iterator: Iterator[Any] | None = None

    def __repr__(self) -> str:
        return f"<{type(self._iterable).__name__}>"

    def open(self) -> Iterator[Any]:
        """Returns an iterator for one job. Jobs can't share an iterator, because they read ahead."""
        iterator = iter(self._iterable)
        is_finished = isinstance(iterator, GeneratorType) and iterator.gi_frame is None
        if is_finished or iterator is self._last_iterator:
            raise ValueError(
                f"the {type(iterator).__name__} has already been consumed, and each action on a Dataset "
                "reads its input again: call read with a new one"
            )
        self._last_iterator = iterator
        return iterator


class Feeder:
    """Feeds one job from two threads.

    One thread advances the iterator and encodes its items, and the other sends whatever has accumulated. This
    way, a slow iterator's item is sent at once, while a fast iterator doesn't need a system call per item.
    Nothing waits for these threads, because the iterator may block forever.

    Attributes:
        error: The exception of the iterator, or of an item that can't be encoded.
    """

    def __init__(self, items: Items, types: str) -> None:
        self._iterator = items.open()
        self._encoder = _LineEncoder(types)
        self.job_side, self.caller_side = socket.socketpair()
        self.error: BaseException | None = None

        self._changed = threading.Condition()  # guards the following fields
        self._buffer = bytearray()
        self._is_exhausted = False
        self._is_stopped = False

    def start(self, stop_job: Callable[[], None]) -> None:
        """Starts to feed a binary that has inherited both sides of the socket."""
        self.job_side.close()
        threading.Thread(target=self._pull, args=[stop_job], name="millrace-feed", daemon=True).start()
        threading.Thread(target=self._send, name="millrace-feed", daemon=True).start()

    def stop(self) -> None:
        """Stops feeding, without ending the input. An iterator that is blocked stops at its next item."""
        with self._changed:
            self._is_stopped = True
            self._changed.notify_all()

    def _pull(self, stop_job: Callable[[], None]) -> None:
        # At exit, Python aborts if it finalizes `sys.stdin` while the iterator is blocked in `input()`. This
        # reference prevents the finalization.
        _stdin = sys.stdin
        try:
            for index, item in enumerate(self._iterator):
                if not self._add(self._encoder.encode(item, index)):
                    break
            else:
                with self._changed:
                    self._is_exhausted = True
                    self._changed.notify_all()
        except BaseException as error:
            self.error = error
            self.stop()
            stop_job()
        if isinstance(self._iterator, GeneratorType):
            self._iterator.close()  # runs its `finally` blocks

    def _add(self, line: bytes) -> bool:
        """Buffers a line, and waits until there is room for another. It returns False after `stop`."""
        with self._changed:
            if not self._buffer:
                self._changed.notify_all()
            self._buffer += line
            while len(self._buffer) >= _MAX_BUFFERED_BYTES and not self._is_stopped:
                self._changed.wait()
            return not self._is_stopped

    def _send(self) -> None:
        # A ConnectionError means that the binary has exited, and the job reports why.
        with self.caller_side, contextlib.suppress(ConnectionError):
            while True:
                with self._changed:
                    self._changed.wait_for(lambda: self._buffer or self._is_exhausted or self._is_stopped)
                    if self._is_stopped:
                        return
                    lines, self._buffer = self._buffer, bytearray()
                    self._changed.notify_all()
                if not lines:
                    self.caller_side.shutdown(socket.SHUT_WR)
                    return
                self.caller_side.sendall(lines, socket.MSG_NOSIGNAL)


class _NeedsType(Exception):
    """A value would arrive as text, unless its column is declared. The argument is a suitable SQL type."""


class _LineEncoder:
    """Encodes records as JSON lines. `types` is the job's option, which declares the types of columns."""

    def __init__(self, types: str) -> None:
        self._types = types
        self._declared: set[object] = set()  # the columns that were found in `types`
        self._detectable = _json_encoder(_to_detectable_json)
        self._any = _json_encoder(_to_json)

    def encode(self, item: Any, index: int) -> bytes:
        """Returns the line of an item."""
        try:
            if type(item) is not dict and (isinstance(item, str) or not _values.is_record(item)):
                raise TypeError(
                    f"it has the type {_values.type_name(item)}, but must be a dict; "
                    "to follow files, pass their paths in a list"
                )
            record = item._asdict() if hasattr(item, "_asdict") else item
            try:
                text = self._detectable(record)
            except _NeedsType:
                self._check_declared(record if isinstance(record, dict) else _to_json(record))
                text = self._any(record)
            return f"{text}\n".encode()
        except (TypeError, ValueError, _values.Refused) as error:
            raise TypeError(f"can't send item {index} of the stream, {reprlib.repr(item)}: {error}") from None

    def _check_declared(self, record: dict[Any, Any]) -> None:
        for name, value in record.items():
            if name in self._declared:
                continue
            try:
                self._detectable(value)
            except _NeedsType as needed:
                if not re.search(rf'(^|,)\s*"?{re.escape(str(name))}"?\s', self._types, re.IGNORECASE):
                    raise TypeError(
                        f"the column {name!r} contains a {needed} value, which JSON can't express: "
                        f"declare the column's type, as in types='{name} {needed}', or convert the value"
                    ) from None
                self._declared.add(name)


def _json_encoder(default: Callable[[Any], Any]) -> Callable[[Any], str]:
    return json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=default).encode


def _to_detectable_json(value: Any) -> Any:
    """Like `_to_json`, but only for values whose type the engine detects."""
    return _to_json(value, is_declared=False)


def _to_json(value: Any, is_declared: bool = True) -> Any:
    """Converts a value that the module `json` doesn't know, by the rules for a function's results."""
    kind = type(value)
    if kind not in _values.REDUCERS:
        _values.REDUCERS[kind] = _values.find_reducer(kind)

    match _values.REDUCERS[kind](value):
        case (_values.NAIVE | _values.AWARE | _values.DATE | _values.TIME | _values.UUID, text, *_):
            return text
        case (_values.SUBSTITUTE, _, substitute) if not isinstance(substitute, tuple):
            return substitute
        case (_values.ARRAY, code, *_):
            array = _values.as_numpy(value)
            # `tolist` would turn a time in nanoseconds into an int.
            return (array.astype(f"{code[0]}8[us]") if code.endswith("[ns]") else array).tolist()
        case (_values.DECIMAL, text):
            sql_type = "DECIMAL(38, 9)"
        case (_values.DELTA, seconds, nanoseconds):
            sql_type, text = "INTERVAL", f"{seconds} seconds {nanoseconds // 1000} microseconds"
        case bytes() as data:
            sql_type, text = "BLOB", "\\x" + data.hex(" ").replace(" ", "\\x") if data else ""
        case set() | frozenset() as members:
            return list(members)
        case plain:
            return plain
    if not is_declared:
        raise _NeedsType(sql_type)
    return text
