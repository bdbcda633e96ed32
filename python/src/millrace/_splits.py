"""Custom data sources: each split is a line of the job's input, and the first stage reads it."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ._dataset import Dataset
from ._frames import Frame
from ._job import Job, Target
from ._loader import is_stateful
from ._map import LONG_LINE, ItemWriter, codec_text
from ._pipeline import Call, Pipeline
from ._steps import quoted
from ._type_hints import TYPES

_INLINE_BYTES = 512 << 10  # larger input is written to a file, because the engine limits inline records

# The engine calls this with the declared columns that later stages use.
_READ = """
def __millrace_read__(read, line, columns, item=_codec["Codec"](shared).item):
    split, columns = item(line), columns or {selected!r}
    return read({arguments})
"""


@dataclass(frozen=True, repr=False)
class Read(Call):
    """The stage that reads splits.

    Attributes:
        splits: Each split, by its line.
        selected: The columns that the caller has named without types, or None.
        arguments: How the function is called, as Python's text.
    """

    splits: Mapping[str, Any]
    selected: list[str] | None
    arguments: str

    def stage(self, job: Job) -> dict[str, Any]:
        stage = super().stage(job)
        hook = _READ.format(selected=self.selected, arguments=self.arguments)
        stage["python_options"]["module"] += codec_text() + hook
        return stage

    def decode_argument(self, encoded: bytes, trusted: bool) -> Any:
        """Looks up a failed split in `splits`, because a line from a worker could be a malicious pickle."""
        line = super().decode_argument(encoded, trusted)
        return self.splits.get(line, line)

    def replay(self, argument: Any) -> Any:
        """Reads a split in this process, with all its columns."""
        call, columns = self.function.local(), self.selected
        if declared := self.fields["columns"]:
            first = Dataset(Pipeline(Target())).sql("FROM range(0)").map(lambda _: None, columns=declared)
            columns = first.columns()
        if self.arguments == "split":
            return call(argument)
        return call(argument, columns=columns) if "=" in self.arguments else call(argument, columns)


def _call_arguments(read: Any, options: Mapping[str, Any]) -> str:
    """Returns the arguments that a function takes before its `args`.

    An optional parameter receives the columns only if it is named `columns`. For example, the second
    parameter of `pandas.read_excel` is a sheet name, and must not receive them.
    """
    args, kwargs = options.get("args") or (), options.get("kwargs") or {}
    try:
        parameters = list(inspect.signature(read.__call__ if is_stateful(read) else read).parameters.values())
    except (TypeError, ValueError):  # a compiled function may have no signature
        return "split"
    if is_stateful(read):  # its constructor gets the arguments
        parameters, args, kwargs = parameters[1:], (), {}

    free = [p for p in parameters[1:] if p.name not in kwargs]
    positional = [p for p in free if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    if sum(p.default is p.empty for p in positional) > len(args):
        return "split, columns"
    takes_name = any(p.name == "columns" and p.default in (None, p.empty) for p in free)
    return "split, columns=columns" if takes_name else "split"


def _source(target: Target, lines: list[str]) -> Pipeline:
    """Returns a pipeline that reads lines. If they fit, they are part of the job, and need no upload."""
    data = "".join(line + "\n" for line in lines).encode()
    if 0 < len(data) <= _INLINE_BYTES:
        return Pipeline(target, records=tuple(lines), options={"format": "lines"})
    options: dict[str, Any] = {"format": "lines"}
    if (longest := max(map(len, lines), default=0)) > LONG_LINE:
        options["max_record"] = min(4 * longest, 1 << 30)  # a character has up to 4 bytes
    return Pipeline(target, (Frame("splits", lambda path: Path(path).write_bytes(data)),), options=options)


def dataset(
    target: Target, splits: Iterable[Any], read: Callable[..., Any], columns: Any, options: Mapping[str, Any]
) -> Dataset:
    """Lists the splits, and returns the Dataset of their records."""
    if isinstance(splits, (str, bytes, os.PathLike)) or callable(splits):
        raise TypeError("read_splits takes a list of splits, such as glob.glob(pattern), and then a function")
    if taken := {"batch_size", "batch_format", "format"} & {*options}:
        raise TypeError(f"read_splits has no {min(taken)}=: your function decides what it yields")
    if isinstance(columns, Mapping):
        columns = ", ".join(f"{quoted(name)} {TYPES.get(type, type)}" for name, type in columns.items())
    if not isinstance(columns, (str, list, tuple, type(None))):
        raise TypeError('columns must be SQL such as "id BIGINT, name VARCHAR", or a list of names')

    declared, selected = (columns, None) if isinstance(columns, str) else (None, list(columns or ()) or None)
    writer, listed = ItemWriter(), list(splits)
    lines = [writer.encode_item(index, split) for index, split in enumerate(listed)]

    given = {**options, "columns": declared}
    data = Dataset(_source(target, lines))._add_call("read_splits", read, given, writer.shared, splits=True)
    [call] = data._pipeline.stages
    by_line = dict(zip(lines, listed, strict=True))
    stage = Read(**vars(call), splits=by_line, selected=selected, arguments=_call_arguments(read, options))
    data = Dataset(replace(data._pipeline, stages=(stage,)))
    return data.select(selected) if selected else data
