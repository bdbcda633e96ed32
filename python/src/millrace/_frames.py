"""Turns the caller's paths and DataFrames into the input of a job."""

from __future__ import annotations

import importlib
import io
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ._program import find

_CHUNK_RECORDS = 65_536  # slots can divide a file only between record batches
_SAFE_PYARROW = [14, 0, 1]  # earlier versions unpickle a part of the schema (CVE-2023-47248)


@dataclass(frozen=True)
class Frame:
    """Records that the caller holds. `write` puts them at a path, as an Arrow IPC stream."""

    name: str
    write: Callable[[str], object]

    def __repr__(self) -> str:
        return f"<{self.name}>"


def import_optional(package: str, purpose: str) -> Any:
    """Imports an optional package."""
    try:
        module = importlib.import_module(package)
    except ModuleNotFoundError as error:
        raise ImportError(f"{purpose} needs {package}: pip install {package}") from error
    if package == "pyarrow" and [*map(int, re.findall(r"\d+", module.__version__))] < _SAFE_PYARROW:
        raise ImportError(f"pyarrow {module.__version__} can run code in its input: pip install -U pyarrow")
    return module


def _is_pandas(data: Any) -> bool:
    return hasattr(data, "reset_index") and hasattr(data, "columns")


def is_iterable_of_records(data: Any) -> bool:
    """Reports whether a stream should iterate over its source, which is neither paths nor a table."""
    if isinstance(data, (list, tuple)):
        return not all(isinstance(path, (str, os.PathLike)) for path in data)
    is_table = isinstance(data, Mapping) or _is_pandas(data) or hasattr(data, "__arrow_c_stream__")
    return isinstance(data, Iterable) and not (is_table or isinstance(data, (str, os.PathLike)))


def source_of(data: Any) -> str | Frame:
    """Returns a path or URL as text, and records as a Frame."""
    if isinstance(data, (str, os.PathLike)):
        return os.path.expanduser(os.fsdecode(data)).removeprefix("local://")
    name = type(data).__name__
    if hasattr(data, "write_ipc_stream"):  # Polars, which needs no pyarrow
        frame, level = data.clone(), import_optional("polars", name).CompatLevel.oldest()
        return Frame(name, lambda path: frame.write_ipc_stream(path, compat_level=level))
    if isinstance(data, (dict, list)):
        return _of_values(name, data)

    is_pandas = _is_pandas(data)
    if not (is_pandas or hasattr(data, "__arrow_c_stream__")):
        raise TypeError(f"can't read a value of type {name}: pass a path, a DataFrame or an Arrow table")
    pa = import_optional("pyarrow", f"reading a {name}")
    if is_pandas:
        data = _index_to_columns(data)
        try:
            table = pa.Table.from_pandas(data, preserve_index=False)
        except (pa.ArrowException, OverflowError):  # it has objects that pyarrow refuses, such as images
            return _of_values(name, dict(data.items()))
    else:
        table = pa.table(data)
    table = table.replace_schema_metadata()

    def write(path: str) -> None:
        with pa.ipc.new_stream(path, table.schema) as writer:
            writer.write_table(table, _CHUNK_RECORDS)

    return Frame(name, write)


def _of_values(name: str, data: Any) -> Frame:
    """Pickles a list of records or a dict of columns. The engine converts them like a function's results."""
    from . import _plain

    values: Any = _plain  # it has no annotations
    if isinstance(data, list) and any(isinstance(row, str) or not values.is_record(row) for row in data):
        raise TypeError("a list must hold only paths or only dicts: for other items, use from_items")
    pickles = io.BytesIO()
    pickler = values.pickler(pickles)
    try:
        for table in values.tables(data):
            pickler.dump(table)
    except values.Refused as error:
        raise TypeError(f"can't read the {name}: {str(error).replace('it returned', 'it has')}") from None

    def write(path: str) -> None:
        with open(path, "wb") as file:
            command = [find(), "pickle"]
            done = subprocess.run(command, input=pickles.getvalue(), stdout=file, stderr=subprocess.PIPE)
        said = done.stderr.decode(errors="replace")
        if done.returncode:
            raise ValueError(f"can't read the {name}: {said.removeprefix('millrace: ').strip()}")
        sys.stderr.write(said)

    return Frame(name, write)


def _index_to_columns(frame: Any) -> Any:
    """Turns a pandas index into columns, unless it has only unnamed integers or a column repeats it."""
    from . import _plain
    from ._pack import warn

    values: Any = _plain  # it has no annotations
    index = frame.index
    if index.names == [None] and index.dtype.kind == "i":
        if values.looks_like_ids(index):
            warn(f"the DataFrame {values.LOST_INDEX}")
        return frame

    levels = []
    for i, name in enumerate(index.names):
        if name not in frame.columns:
            levels.append(i)
        elif not index.get_level_values(i).equals(import_optional("pandas", "an index").Index(frame[name])):
            warn(
                f"the DataFrame's index is dropped, because the column {name!r} has its name, "
                "but other values: rename one; or call reset_index(drop=True)"
            )
    return frame.reset_index(levels) if levels else frame


def sources_of(data: Any) -> tuple[str | Frame, ...]:
    """Like `source_of`, but also accepts several paths."""
    is_generator = hasattr(data, "__next__") and not hasattr(data, "__arrow_c_stream__")
    if is_generator or isinstance(data, (list, tuple)):
        if not (data := list(data)):
            raise ValueError("there is nothing to read: the list is empty")
        if all(isinstance(path, (str, os.PathLike)) for path in data):
            return tuple(map(source_of, data))
    return (source_of(data),)
