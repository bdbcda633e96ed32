"""Serves a function that the worker has deployed. deployed.go describes the other side.

This module is loaded into the runner (calls.py), and must run in Python 3.8. It answers two kinds of request:

- A frame B has the items of a bundle. The frame R of its response has an outcome for each item that was
  started. Items and outcomes are never pickled: each is an ENTRY, followed by its bytes.
- A frame C has the records of a job, and is answered as in any other Python step.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import math
import pickle
import re
import struct
import sys
import time
from collections.abc import Awaitable, Iterator
from typing import Any

runner: Any = sys.modules["_runner"]

ENTRY = struct.Struct("<BI")  # an encoding and a length
UNSPECIFIED, BYTES, TEXT, JSON = range(4)  # as in ValueEncoding
FAILED = 255  # in place of an outcome's encoding; the bytes are a failure as in a frame D
TIMEOUT_TICKS = 16  # see Server.await_within_timeout

ENCODING_BY_HINT = {"": UNSPECIFIED, "bytes": BYTES, "str": TEXT}
LIST_HINT = re.compile(r"(?:[Ll]ist|(?:Mutable)?Sequence|Iterable|Iterator|Collection)(?:\[(.*)\])?")
COLUMN_HINT = re.compile(r"str|bytes|int|float|bool|" + LIST_HINT.pattern)
ACCEPTS_TEXT_HINT = re.compile(r"|Any|object|Optional\[str\]|str\|None")
# These hints accept bytes among other types, so parsing an item would turn b"12" into 12.
ACCEPTS_BYTES_HINT = re.compile(r"Any|object|(Optional|Union)\[(.+,)?bytes(,.+)?\]|(.+\|)?bytes(\|.+)?")


def read_hint(annotation: Any, function: Any, is_list: bool) -> str:
    """Returns the type of an item or a value, such as "str" or "dict[str,int]", or "" if there is no hint."""
    if annotation is inspect.Signature.empty:
        return ""
    if isinstance(annotation, str):
        # Resolve aliases. If the names exist only for a type checker, the text itself has to do.
        with contextlib.suppress(Exception):
            annotation = eval(annotation, dict(getattr(inspect.unwrap(function), "__globals__", {})))
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    text = re.sub(r"ForwardRef\((.*?)\)", r"\1", text)
    text = re.sub(r"\w+\.|[\s'\"]", "", text)
    text = re.sub(r"Annotated\[(str|bytes),[^\]]*\]", r"\1", text)
    if not is_list:
        return text
    match = LIST_HINT.fullmatch(text)
    return (match[1] or "") if match else text + "[]"


def read_hints(function: Any, is_list: bool) -> tuple[str, str]:
    """Returns the hints for a function's items and values."""
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):  # it would evaluate the hints, whose names may not exist
        options["annotation_format"] = __import__("annotationlib").Format.STRING
    try:
        signature = inspect.signature(function, **options)
    except ValueError:  # some functions that are written in C have none
        return "", ""
    try:
        name = next(iter(signature.bind(None).arguments))
    except TypeError as error:
        raise runner.Refused(f"it must accept one argument, the item or a list of items: {error}") from None
    item, value = signature.parameters[name].annotation, signature.return_annotation
    return read_hint(item, function, is_list), read_hint(value, function, is_list)


def parse_finite(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"{text[:40]} is not a finite float")
    return number


JSON_DECODER = json.JSONDecoder(parse_float=parse_finite, parse_constant=parse_finite)
format_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
JSON_SCALARS = frozenset((str, int, float, bool, type(None)))


def parse_json(text: str) -> Any:
    """Parses JSON. It looks for surrounding whitespace only if it must, which is slow for a small value."""
    try:
        value, end = JSON_DECODER.raw_decode(text)
    except json.JSONDecodeError:
        return JSON_DECODER.decode(text)
    return value if end == len(text) else JSON_DECODER.decode(text)


def decode(data: bytes, encoding: int) -> Any:
    if encoding == BYTES:
        return data
    try:
        return data.decode() if encoding == TEXT else parse_json(data.decode())
    except ValueError as error:
        expected = "UTF-8" if encoding == TEXT else "JSON"
        raise runner.Refused(f"the item is not valid {expected}: {error}", "bad") from None


def to_plain(value: Any) -> Any:
    """Converts a value to the types of JSON. Unlike the module json, it never turns a key into a string."""
    if type(value) in JSON_SCALARS:
        return value
    if isinstance(value, dict):
        for key in value:
            if not isinstance(key, str):
                raise ValueError(f"the key {runner.preview(key)} is not a str")
        return {key: to_plain(item) for key, item in value.items()}
    if hasattr(value, "_asdict"):
        return to_plain(value._asdict())
    if isinstance(value, (list, tuple)):
        return value if JSON_SCALARS.issuperset(map(type, value)) else [to_plain(item) for item in value]
    if isinstance(value, (str, int, float)):
        return value

    # For times, tolist would return bare numbers, and for an array with fields, it would drop their names.
    if hasattr(value, "tolist") and getattr(getattr(value, "dtype", None), "kind", "f") not in "MmV":
        listed = value.tolist()
        if type(listed) is not type(value):
            return to_plain(listed)
    to_dict = runner.find_record_reducer(type(value))
    if not to_dict:
        raise ValueError(f"it has a value of type {runner.type_name(value)}")
    return to_plain(to_dict(value))


def encode(value: Any, returns_text: bool) -> tuple[int, bytes]:
    if isinstance(value, (bytes, bytearray)):
        return BYTES, bytes(value)
    try:
        if returns_text and isinstance(value, str):
            return TEXT, value.encode()
        # format_json sets up an encoder for each value, which takes much longer than formatting a number.
        if type(value) is int or (type(value) is float and math.isfinite(value)):
            return JSON, repr(value).encode()
        return JSON, format_json(to_plain(value)).encode()
    except UnicodeError:
        raise runner.Refused("it returned a str with a lone surrogate, which UTF-8 can't hold") from None
    except (ValueError, RecursionError) as error:
        raise runner.Refused(f"JSON can't hold the value that it returned: {error}") from None


def split_entries(content: bytes) -> Iterator[tuple[bytes, int]]:
    end = 0
    while end < len(content):
        encoding, size = ENTRY.unpack_from(content, end)
        end += ENTRY.size + size
        yield content[end - size : end], encoding


def record_to_argument(record: Any, hint: str) -> Any:
    """Returns what a function with the given hint receives for a job's line, file or row."""
    encoding = ENCODING_BY_HINT.get(hint, JSON)
    if not isinstance(record, dict):
        is_parsed = encoding == JSON and isinstance(record, str) and not ACCEPTS_TEXT_HINT.fullmatch(hint)
        if is_parsed:
            return decode(record.encode(), JSON)
    elif encoding in (BYTES, TEXT) and isinstance(record, runner.HELPERS.File):
        record = record["content"]
    elif len(record) == 1 and COLUMN_HINT.fullmatch(hint):
        (record,) = record.values()
    elif encoding in (BYTES, TEXT):
        columns = runner.preview(", ".join(record))
        raise runner.Refused(
            f"it takes {hint}, but the records have the columns {columns}: select one with a query"
        )

    if encoding not in (BYTES, TEXT):
        return record
    if isinstance(record, bytes):
        return decode(record, encoding)
    if isinstance(record, str):
        return record.encode() if encoding == BYTES else record
    raise runner.Refused(f"it takes {hint}, but the record is {runner.preview(record)}", "bad")


class Server:
    """Loads the function, and answers requests. For an async function, each request is a task.

    The methods that answer are coroutines in either case. For a plain function they never suspend, and so
    need no event loop.
    """

    def __init__(self, wire: Any, settings: dict[str, Any]) -> None:
        self.wire = wire
        self.window, self.timeout = settings["window"], settings["function_timeout"]
        self.takes_lists, self.max_value_bytes = settings["takes_lists"], settings["max_value_bytes"]

        loader = runner.Serial(wire, settings)
        self.function, self.cursor, self.loop = loader.function, loader.cursor, loader.loop
        self.is_async = runner.wraps_async(self.function)
        self.item_hint, value_hint = read_hints(self.function, self.takes_lists)
        self.returns_text = value_hint == "str"

        # The runner reports this attribute to the worker; see parseSignature.
        default = UNSPECIFIED if ACCEPTS_BYTES_HINT.fullmatch(self.item_hint) else JSON
        self.asynchronous = self.is_async | ENCODING_BY_HINT.get(self.item_hint, default) << 1

    def serve(self) -> None:
        if self.is_async:
            self.serve_in_loop()
            return
        while (frame := self.wire.receive())[0]:
            with contextlib.suppress(StopIteration):
                self.answer(*frame).send(None)

    def serve_in_loop(self) -> None:
        loop = self.loop or asyncio.new_event_loop()
        asyncio.set_event_loop(loop)
        ended = loop.create_future()
        tasks: set[asyncio.Task[None]] = set()  # the loop itself has only weak references

        def receive() -> None:
            frame = self.wire.receive()
            if not frame[0]:
                loop.remove_reader(self.wire.source)
                ended.set_result(None)
                return
            task = loop.create_task(self.answer(*frame))
            tasks.add(task)
            task.add_done_callback(tasks.discard)

        loop.add_reader(self.wire.source, receive)
        while not ended.done():
            # If a task that the function has started raises one of these, asyncio also stops the loop.
            with contextlib.suppress(SystemExit, KeyboardInterrupt):
                loop.run_until_complete(ended)

    async def answer(self, frame_type: bytes, request: int, content: Any) -> None:
        deadline = time.monotonic() + self.window
        # The index must never appear to belong to the wrong request, so it changes while there is none.
        self.cursor[1] = 0
        self.cursor[0] = 0
        self.cursor[1] = request
        if frame_type == b"B":
            await self.answer_bundle(request, content, deadline)
        else:
            await self.answer_job(request, content, deadline)

    async def answer_bundle(self, request: int, content: bytes, deadline: float) -> None:
        if not self.takes_lists:
            outcomes = await self.call_each_item(content, deadline)
        else:
            try:
                outcomes = await self.call_with_items(content)
            except BaseException as error:
                self.wire.send_done(request, error=error)
                return
        response = b"".join(outcomes)
        self.wire.send(b"R", request, response)
        self.wire.send_done(request, len(outcomes), len(response))

    async def call_each_item(self, content: bytes, deadline: float) -> list[bytes]:
        outcomes, size = [], 0
        for index, item in enumerate(split_entries(content)):
            if index and (time.monotonic() > deadline or size >= runner.MAX_RESPONSE_BYTES):
                break
            self.cursor[0] = index
            try:
                outcomes.append(self.value_outcome(await self.call(decode(*item))))
            except BaseException as error:
                outcomes.append(self.failure_outcome(error))
            size += len(outcomes[-1])
        return outcomes

    async def call_with_items(self, content: bytes) -> list[bytes]:
        outcomes, arguments = [], []
        for item in split_entries(content):
            try:
                arguments.append(decode(*item))
                outcomes.append(b"")
            except Exception as error:
                outcomes.append(self.failure_outcome(error))
        values = iter(await self.call_with_list(arguments) if arguments else ())
        return [outcome or self.value_outcome(next(values)) for outcome in outcomes]

    def value_outcome(self, value: Any) -> bytes:
        try:
            encoding, data = encode(value, self.returns_text)
            if len(data) > self.max_value_bytes:
                raise runner.Refused(
                    f"it returned {len(data)} bytes, and the limit is {self.max_value_bytes}"
                )
        except Exception as error:
            return self.failure_outcome(error)
        return ENTRY.pack(encoding, len(data)) + data

    def failure_outcome(self, error: BaseException) -> bytes:
        failure: bytes = runner.encode_failure(error, "raised")
        return ENTRY.pack(FAILED, len(failure)) + failure

    async def answer_job(self, request: int, groups: list[bytes], deadline: float) -> None:
        results = runner.Results(self.wire, request)
        records = (record for group in groups for record in pickle.loads(group))
        calls = size = 0

        def add(value: Any) -> None:
            results.add(value if runner.is_record(value) else {"value": value})

        try:
            if self.takes_lists:
                for value in await self.call_with_list(
                    [record_to_argument(r, self.item_hint) for r in records]
                ):
                    add(value)
                calls, size = 1, results.flush()
            else:
                for record in records:
                    # The cursor must advance before the deadline is checked; call_release.go explains why.
                    self.cursor[0] = calls
                    if calls and (time.monotonic() > deadline or size >= runner.MAX_RESPONSE_BYTES):
                        break
                    add(await self.call(record_to_argument(record, self.item_hint)))
                    calls, size = calls + 1, results.sent + results.pickled.tell()
        except BaseException as error:
            results.flush()
            self.wire.send_done(request, calls, size, error)
        else:
            self.wire.send_done(request, calls, results.flush())

    async def call_with_list(self, arguments: list[Any]) -> list[Any]:
        count = len(arguments)  # the function may change the list
        result = await self.call(arguments)
        if runner.is_single_value(result) or hasattr(type(result), "columns"):
            kind = runner.type_name(result)
            raise runner.Refused(
                f"it returned one {kind}; return a list or an array with a value for each item"
            )
        values = list(result)
        if len(values) != count:
            raise runner.Refused(f"it returned {len(values)} values for {count} items; return one for each")
        return values

    async def call(self, argument: Any) -> Any:
        result = self.function(argument)
        if self.is_async and hasattr(result, "__await__"):
            return await self.await_within_timeout(result)
        return result

    async def await_within_timeout(self, pending: Awaitable[Any]) -> Any:
        """Cancels a call that exceeds the timeout.

        The time is counted in ticks. If another call blocks the event loop, however long, this call then
        loses only one tick, and isn't blamed for the delay.
        """
        loop, task, ticks = asyncio.get_running_loop(), asyncio.current_task(), 0
        timer: asyncio.TimerHandle

        def tick() -> None:
            nonlocal ticks, timer
            ticks += 1
            if ticks < TIMEOUT_TICKS:
                timer = loop.call_later(self.timeout / TIMEOUT_TICKS, tick)
            elif task:
                task.cancel()

        timer = loop.call_later(self.timeout / TIMEOUT_TICKS, tick)
        try:
            return await pending
        except asyncio.CancelledError:
            if ticks < TIMEOUT_TICKS:
                raise
            raise runner.Refused("", "expired") from None
        finally:
            timer.cancel()
