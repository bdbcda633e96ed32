"""Calls a function for each item: writes the items to a file of lines, and decodes the job's output."""

from __future__ import annotations

import binascii
import inspect
import itertools
import re
import shutil
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence, Sized
from functools import lru_cache, partial
from mmap import mmap
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any, TypeVar

from . import _codec
from ._errors import BadInput, FailedCall
from ._job import Job, Target
from ._program import snapshot_file
from ._write_buffers import is_shared_array, reduce_to_read_only

if TYPE_CHECKING:
    from ._function import Function

T = TypeVar("T", covariant=True)

_RANGE_CHUNK = 4096  # numbers that are formatted at once
_DISK_CHECK_CHARACTERS = 64 << 20  # check the free disk space after writing this many characters
_ISLICE_HINT = "map reads all items before it starts: limit endless ones with itertools.islice"
_PICKLED_SET = re.compile(rb"[\x8f\x91]\x94")  # EMPTY_SET or FROZENSET, and then MEMOIZE
_ORDINARY_TYPES = {str, int, float, bool, bytes, type(None), tuple, list, dict}  # never a persistent ID
_MAX_ARRAY_TEMPLATES = 4096
LONG_LINE = 1 << 20  # if a line has more characters than this, the job raises its limit on a record's size


class Results(Iterator[T]):
    """An iterator over the results of `map`, in the same order as the items. It can be read only once.

    The job runs in the background while you read the results. It stops if the iterator is closed or garbage
    collected, so read the iterator to the end even if you don't need the results.

    Examples:
        >>> import millrace as mill
        >>> results = mill.map(int, ["1", "two", "3"], max_bad=1, retries=0)
        >>> list(results)
        [1, 3]
        >>> results.bad[0].input
        'two'
    """

    def __init__(self, job: Job, shared: Sequence[object]) -> None:
        self._job, self._shared = job, shared
        self._outcome: list[list[BadInput]] = []
        # The generator must not refer to self, or a dropped iterator would wait for the garbage collector.
        self._values: Generator[T, None, None] = _read_results(job, shared, self._outcome.append)

    @property
    def bad(self) -> list[BadInput]:
        """The items that failed and were saved as dead letters under `max_bad=`.

        Because these items have no result, `zip(items, results)` would match items with the wrong results.
        Use `pairs` instead.
        """
        if not self._outcome:
            raise RuntimeError("the bad items are known when the job is done: read all results first")
        return self._outcome[0]

    def pairs(self) -> Iterator[tuple[Any, T]]:
        """Waits for the job to finish, and then yields `(item, result)` pairs, skipping the bad items.

        Examples:
            >>> import millrace as mill
            >>> dict(mill.map(int, ["1", "two", "3"], max_bad=1, retries=0).pairs())
            {'1': 1, '3': 3}
        """
        if inspect.getgeneratorstate(self._values) != inspect.GEN_CREATED:
            raise RuntimeError("some results were already read: call pairs() first")
        self._values.close()
        return _read_pairs(self._job, self._shared, self._outcome.append)

    def close(self) -> None:
        """Stops the job."""
        self._job.close()
        self._values.close()

    def __iter__(self) -> Iterator[T]:
        return self._values

    def __next__(self) -> T:
        return next(self._values)

    def __enter__(self) -> Results[T]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return "<Results of map: read them with a loop or list()>"


def _read_results(
    job: Job, shared: Sequence[object], done: Callable[[list[BadInput]], None]
) -> Generator[Any, None, None]:
    with job:
        yield from _decode(job.output, job.target.trusted, shared)
        done(sorted(job.wait().bad, key=lambda bad: bad.offset))


def _read_pairs(
    job: Job, shared: Sequence[object], done: Callable[[list[BadInput]], None]
) -> Iterator[tuple[Any, Any]]:
    """Keeps the results in a file until the bad items are known."""
    with job, open(job.folder / "results", "w+b") as results, open(job.folder / "items", "rb") as lines:
        shutil.copyfileobj(job.output, results)
        results.seek(0)
        done(failed := sorted(job.wait().bad, key=lambda bad: bad.offset))
        skipped, codec = {bad.offset for bad in failed}, _codec.Codec(shared)
        items = (codec.item(line[:-1].decode()) for line in lines if lines.tell() - len(line) not in skipped)
        yield from zip(items, _decode(results, job.target.trusted, shared), strict=True)


def _decode(lines: Iterable[bytes], trusted: bool, shared: Sequence[object]) -> Iterator[Any]:
    from ._unpickle import Reader

    loads = Reader(trusted, shared).loads
    for line in lines:
        if not line.endswith(b"\n"):  # the binary has died, which `wait` reports
            break
        for value in loads(binascii.a2b_base64(line)):
            yield loads(value) if type(value) is bytes else value


class ItemWriter(_codec.Codec):
    """Writes items, and collects the caller's own classes and functions among them.

    Equal items must give the same file in each run, so that a key can continue their job.
    """

    def __init__(self) -> None:
        super().__init__()
        self._array_templates: dict[object, tuple[bytes, bytes]] = {}

    def subclass_cloudpickler(self, base: Any) -> type:
        return type("Pickler", (base,), {"persistent_id": self.persistent_id})

    def persistent_id(self, value: Any) -> object:
        if type(value) in _ORDINARY_TYPES:
            return None
        if isinstance(value, (type, FunctionType)):
            if id(value) not in self.labels and _is_user_definition(value):
                self.share(value)
        elif type(value) in (set, frozenset) and set(map(type, value)) == {str}:
            return type(value), sorted(value)
        elif is_shared_array(value):
            function, arguments = reduce_to_read_only(value)
            return function, *arguments
        return self.labels.get(id(value))

    def line(self, item: object) -> str:
        """Returns the line of an item. Messages of the engine show it, so it is readable if possible."""
        kind = type(item)
        if type(item) is int and item.bit_length() <= 64:
            return str(item)
        if type(item) is str and item.isprintable():
            return f"'{item}'"
        if kind not in _ORDINARY_TYPES and _codec.is_array_type(kind):
            return _codec.to_line(self._pickle_array(item))

        is_plain = kind not in self.types_with_objects
        data = self.dumps(item)
        if is_plain and kind is not bytes and _PICKLED_SET.search(data):  # only `persistent_id` sorts a set
            self.types_with_objects.add(kind)
            data = self.dumps(item)
        return _codec.to_line(data)

    def _pickle_array(self, array: Any) -> bytes:
        """Pickles an array. Arrays with the same layout have the same pickle around their content."""
        if not _codec.is_simple_array(array) or (array.base is not None and is_shared_array(array)):
            return self.dumps(array)
        layout = array.dtype, array.shape, array.flags.writeable
        if template := self._array_templates.get(layout):
            return b"".join((template[0], array.data, template[1]))

        data, content = self.dumps(array), array.tobytes()
        start = data.find(content)
        is_unambiguous = start >= 0 and data.find(content, start + 1) < 0
        if is_unambiguous and len(self._array_templates) < _MAX_ARRAY_TEMPLATES:
            self._array_templates[layout] = data[:start], data[start + len(content) :]
        return data

    def encode_item(self, index: int, item: object) -> str:
        """Like `line`, but an error includes the item's index."""
        try:
            return self.line(item)
        except Exception as error:
            raise TypeError(f"the item at index {index} can't be pickled: {error}") from error

    def write(self, items: Iterable[object], path: Path, quiet: bool) -> int:
        """Writes a line for each item, and returns the length of the longest; 0 for a range."""
        longest = unchecked = 0
        with open(path, "w", encoding="utf-8") as file:
            if isinstance(items, range):
                for first in range(0, len(items), _RANGE_CHUNK):
                    numbers = tuple(items[first : first + _RANGE_CHUNK])
                    file.write("%d\n" * len(numbers) % numbers)
                return longest
            for index, item in enumerate(items):
                line = self.encode_item(index, item)
                unchecked += file.write(line + "\n")
                if unchecked > _DISK_CHECK_CHARACTERS and not isinstance(items, Sized):
                    if file.tell() > shutil.disk_usage(path).free:
                        raise OSError(f"{index:,} items took half the free space in TMPDIR; {_ISLICE_HINT}")
                    if not quiet:
                        print(f"millrace: {index:,} items so far; {_ISLICE_HINT}", file=sys.stderr)
                    unchecked, quiet = 0, True
                if len(line) > longest:
                    longest = len(line)
        return longest


@lru_cache(256)
def _is_user_definition(value: type | FunctionType) -> bool:
    """Reports whether a definition is sent with the function. Closures aren't, as they can differ by item."""
    from ._modules import is_user_module

    if "<" in value.__qualname__:
        return isinstance(value, type)
    return value.__module__ == "__main__" or is_user_module((value.__module__ or "").partition(".")[0])


def _restore_failed_item(
    function: Function, items: bytes | mmap, dead_letter: dict[str, Any]
) -> FailedCall | None:
    """Reads a failed item from the caller's own file, which works for any size and needn't trust workers."""
    if (offset := int(dead_letter.get("offset", -1))) < 0:
        return None
    if offset and items[offset - 1 : offset] != b"\n":  # the middle of an item could be any pickle
        return None
    line = items[offset : items.find(b"\n", offset)].decode()
    return _codec.Codec(function.shared).item(line), function.local()


def codec_text() -> str:
    """Returns the lines that give a stage's module the globals of `_codec`, in a dict of that name."""
    return f"\nexec({Path(_codec.__file__).read_text(encoding='utf-8')!r}, _codec := {{}})\n"


def _codec_stage(function: Function, job: Job, threads: bool) -> dict[str, Any]:
    stage = function.stage(job)
    options = stage["python_options"]
    options["module"] += codec_text() + "__millrace_codec__ = _codec['Codec'](shared)\n"
    if threads:
        options["threads"] = True
    return {**stage, "columns": "line VARCHAR"}


def start(
    target: Target,
    call: Callable[..., Any],
    items: Iterable[Any],
    *,
    args: Sequence[Any],
    kwargs: Mapping[str, Any] | None,
    threads: bool,
    **options: Any,
) -> Results[Any]:
    """Reads all items, and starts the job."""
    from ._function import Function

    if not callable(call):
        raise TypeError(f"map takes a function and then the items, but got a {type(call).__name__} first")
    if isinstance(items, (itertools.count, itertools.cycle)):
        raise ValueError(_ISLICE_HINT)
    job = Job(target)
    try:
        path = job.folder / "items"
        given = {**target.options, **options}
        writer = ItemWriter()
        source: dict[str, Any] = {"files": [str(path)], "format": "lines"}
        if (longest := writer.write(items, path, bool(given.get("quiet")))) > LONG_LINE:
            source["max_record_bytes"] = min(4 * longest, 1 << 30)  # a character has up to 4 bytes
        function = Function(call, args, kwargs, shared=writer.shared)
        spec = {"source": source, "stages": [_codec_stage(function, job, threads)]}
        job.start(
            spec,
            restore=partial(_restore_failed_item, function, snapshot_file(path)),
            output_format="lines",
            **options,
        )
        return Results(job, function.shared)
    except BaseException:
        job.close()
        raise
