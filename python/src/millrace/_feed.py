"""Sends the items of an iterable to a stream, as JSON lines on the binary's standard input.

The end of that input makes the job close its windows and succeed, so it must never happen by accident. A pipe
would end as soon as the caller closes it or dies. The input is therefore a socket, of which the binary also
inherits the caller's side, so that only an explicit `shutdown` after the last item ends it.
"""

from __future__ import annotations

import contextlib
import json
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

    def __init__(self, items: Items) -> None:
        self._iterator = items.open()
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
                if not self._add(_encode_line(item, index)):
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


def _encode_line(item: Any, index: int) -> bytes:
    """Encodes an item as a JSON line."""
    try:
        if type(item) is not dict and (isinstance(item, str) or not _values.is_record(item)):
            raise TypeError(
                f"it has the type {_values.type_name(item)}, but must be a dict; "
                "to follow files, pass their paths in a list"
            )
        record = item._asdict() if hasattr(item, "_asdict") else item
        return f"{_ENCODER.encode(record)}\n".encode()
    except (TypeError, ValueError, _values.Refused) as error:
        raise TypeError(f"can't send item {index} of the stream, {reprlib.repr(item)}: {error}") from None


def _to_json(value: Any) -> Any:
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
        case (_values.DECIMAL | _values.DELTA, *_) | bytes():
            raise TypeError(
                f"JSON can't express a value of type {kind.__name__}: "
                "convert it to str, and declare the column in types="
            )
        case set() | frozenset() as members:
            return list(members)
        case plain:
            return plain


_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=_to_json)
