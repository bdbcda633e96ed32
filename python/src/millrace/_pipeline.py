"""The source and the stages of a Dataset, and their job file."""

from __future__ import annotations

import binascii
import contextlib
import io
import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import IO, Any

from . import _results
from ._errors import Restored
from ._frames import Frame, need
from ._function import Function
from ._job import Job, Run, Target

# Looking at records ignores these options, so that it can't use up a key or mark files as read.
_STORE_OPTIONS = ("store", "key", "if_changed", "incremental")
# These options also hold for the jobs of a Dataset's tables, and after `materialize`.
_SHARED_OPTIONS = ("quiet", "max_bad", "time_zone", "slots", "max_memory")
# These options also hold for the functions of a Dataset's tables.
_CALL_OPTIONS = ("concurrency", "rate", "retries", "timeout", "env", "python_env", "python_interpreter")
_NO_COLUMNS = "nothing"


@dataclass(frozen=True)
class Call:
    """A stage that calls a function. `fields` and `python_options` are as in the job file."""

    verb: str
    function: Function
    fields: Mapping[str, Any]
    python_options: Mapping[str, Any]

    def __repr__(self) -> str:
        return f"{self.verb}({self.function.name})"

    def stage(self, job: Job) -> dict[str, Any]:
        """Returns the stage of the job file."""
        stage = {**self.function.stage(job), **_given(self.fields)}
        stage["python_options"] = {**stage["python_options"], **_given(self.python_options)}
        return stage

    def argument(self, encoded: bytes, trusted: bool) -> Any:
        """Decodes the argument of a failed call."""
        import tempfile

        from ._unpickle import loads

        if not self.python_options.get("batches"):
            return loads(encoded, trusted)[0]
        _results.check_format(self.python_options["format"], "a failed batch")
        with tempfile.TemporaryFile() as file:
            os.pwrite(file.fileno(), encoded, 0)
            return _results.whole(file, self.python_options["format"])

    def repeat(self, argument: Any) -> Any:
        """Calls the function in this process."""
        inputs = self.python_options.get("inputs")
        if inputs and not isinstance(argument, str):
            return self.function.local()(*(argument[name] for name in inputs))
        return self.function.local()(argument)

    def file_argument(self, path: str) -> Any:
        """Returns the argument for a file in the format files."""
        from ._arguments import unread

        record = {"path": path, "size": os.path.getsize(path), "content": None}
        if not self.python_options.get("batches"):
            return unread(record, lambda file: [file.read_bytes()], Path(path))
        record["content"] = Path(path).read_bytes()
        pa, stream = need("pyarrow", "a failed batch"), io.BytesIO()
        table = pa.Table.from_pylist([record])
        with pa.ipc.new_stream(stream, table.schema) as writer:
            writer.write(table)
        return self.argument(stream.getvalue(), True)


def _only(options: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: options[name] for name in names if name in options}


def _given(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


@dataclass(frozen=True)
class Pipeline:
    """A job that hasn't started. A stage that is a `str` is a query."""

    target: Target
    sources: tuple[str | Frame, ...] = ()
    stages: tuple[str | Call, ...] = ()
    tables: Mapping[str, str | Frame | Pipeline] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    # For the index of a query whose order may vary between runs: a slower query with a fixed order.
    ordered: Mapping[int, str] = field(default_factory=dict)
    # For a table that turns out to have no columns: the start of its query, and what replaces that.
    if_empty: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    is_one_block: bool = False  # after repartition(1)
    records: tuple[str, ...] = ()  # lines of input that are part of the job, in place of sources

    @property
    def has_calls(self) -> bool:
        """Whether a stage is a function."""
        return any(isinstance(stage, Call) for stage in self.stages)

    @property
    def is_incremental(self) -> bool:
        """Whether the job reads only new input."""
        return bool({**self.target.options, **self.options}.get("incremental"))

    def then(self, stage: str | Call, **options: Any) -> Pipeline:
        """Returns the pipeline with another stage."""
        return replace(self, stages=(*self.stages, stage), options={**self.options, **options})

    def without_store(self) -> Pipeline:
        """Returns the pipeline without its key and its bookmark."""
        kept = {name: value for name, value in self.options.items() if name not in _STORE_OPTIONS}
        return replace(self, options={**kept, "key": ""})

    def computed_tables(self) -> dict[str, Pipeline]:
        """Returns the tables that need a job of their own, before this one."""
        return {n: t for n, t in self.tables.items() if isinstance(t, Pipeline) and not self._can_read(t)}

    def _can_read(self, table: Pipeline) -> bool:
        """Reports whether this job would get a table's records by reading its source."""
        if table.stages or len(table.sources) != 1:
            return False
        if isinstance(table.sources[0], Frame):
            return set(table.options) <= set(_SHARED_OPTIONS)
        uploads = self.options.get("upload") or any(isinstance(source, Frame) for source in self.sources)
        same_files = table.target == self.target and not (uploads and self.target.kind == "cluster")
        return same_files and set(table.options) <= {"format"}

    def _as_table(self, name: str, reader: Pipeline) -> Pipeline:
        """Returns the pipeline with the options that it takes from the job that reads it."""
        if self.options.get("incremental"):
            raise TypeError("a table needs all its records: give incremental=True only to the main Dataset")
        given = {**reader.target.options, **reader.options}
        options = _only(reader.options, *_SHARED_OPTIONS, *(_CALL_OPTIONS if self.has_calls else ()))
        options.update(self.without_store().options, incremental=False)
        if given.get("key") and not reader.is_incremental:  # a job continues only with the same table
            options.update(_only(given, "store", "if_changed"), key=f"{given['key']}.{name}")
        return replace(self, options=options)

    def _with_tables(self, done: dict[int, tuple[Pipeline, Run]]) -> Pipeline:
        """Runs the jobs of the computed tables. `done` has the results by `id`, so that each runs once."""
        tables, stages = dict(self.tables), self.stages
        for name, table in self.computed_tables().items():
            if id(table) not in done:
                done[id(table)] = table._as_table(name, self)._with_tables(done).materialized()
            tables[name] = done[id(table)][0]
            if done[id(table)][0].lacks_columns and name in self.if_empty:
                stages = tuple(s.replace(*self.if_empty[name]) if isinstance(s, str) else s for s in stages)
        return replace(self, tables=tables, stages=stages)

    @property
    def lacks_columns(self) -> bool:
        """Whether the source is the materialized result of a function that has returned nothing."""
        return any(isinstance(source, Frame) and source.name == _NO_COLUMNS for source in self.sources)

    def materialized(self) -> tuple[Pipeline, Run]:
        """Runs the job. Returns a pipeline that reads the result, whose file lasts as long as it is used."""
        keeper = Job(self.target)  # it never starts, but removes its folder even if the caller is killed
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(keeper)
            with (keeper.folder / "result").open("w+b") as file:
                run = self._write_result(file)
                name = _NO_COLUMNS if _has_only_placeholder(file, run) else "materialized"
            on_failure.pop_all()
        os.utime(file.name, (1, 1))  # a job with a key sets this time, while others may read the file
        frame = Frame(name, lambda path: os.link(keeper.folder / "result", path))
        options = _only(self.options, *_SHARED_OPTIONS)
        return Pipeline(self.target, (frame,), options=options, is_one_block=self.is_one_block), run

    @contextlib.contextmanager
    def started(self, sink: Mapping[str, Any] | None = None, /, **flags: Any) -> Iterator[Job]:
        """Starts the job, after those of its tables, and stops it at the end of the block."""
        flags = {**self.options, **flags}
        done: dict[int, tuple[Pipeline, Run]] = {}
        ready = replace(self, options=flags)._with_tables(done)
        tables = ready.tables
        with Job(self.target) as job:
            job.earlier_bad = [bad for _, run in done.values() for bad in run.bad]
            stages, calls = [], {}
            for stage in ready.stages or ("FROM input",):
                stages.append({"sql": stage} if isinstance(stage, str) else stage.stage(job))
                if isinstance(stage, Call):
                    calls[stages[-1]["python"]] = stage
            spec: dict[str, Any] = _given({"stages": stages, "sink": sink})
            if self.sources:
                spec["source"] = {"files": [_path(s, job.folder / "input.arrows") for s in self.sources]}
            elif self.records:
                spec["source"] = {"records": self.records}
            for i, (name, table) in enumerate(tables.items()):
                if isinstance(table, Pipeline):
                    if "format" in table.options:
                        spec.setdefault("table_options", {})[name] = _only(table.options, "format")
                    [table] = table.sources
                spec.setdefault("tables", {})[name] = _path(table, job.folder / f"table-{i}.arrows")
            job.start(spec, restore=partial(self._restore, calls), **flags)
            yield job

    def _restore(self, calls: dict[str, Call], letter: dict[str, Any]) -> Restored | None:
        failed = letter["failure"].get("call", {})
        if not (call := calls.get(failed.get("function", ""))):
            return None
        if failed["argument"]:
            argument = call.argument(binascii.a2b_base64(failed["argument"]), self.target.trusted)
        elif self.target.trusted and _is_whole_file(letter):
            argument = call.file_argument(letter["file"])
        else:
            return letter.get("record"), _refuse_large
        return argument, call.repeat

    def result(self) -> tuple[IO[bytes], Run]:
        """Runs the job to its end. Returns a file without a name that holds the result as Arrow."""
        with contextlib.ExitStack() as on_failure:
            file = on_failure.enter_context(tempfile.TemporaryFile())
            run = self._write_result(file)
            if _has_only_placeholder(file, run):
                file.truncate(file.seek(0))
                _write_no_columns(file)
            on_failure.pop_all()
        file.seek(0)
        return file, run

    def _write_result(self, file: IO[bytes]) -> Run:
        with self.started(output_format="arrow") as job:
            shutil.copyfileobj(job.output, file)
            run = job.wait()
        if not file.tell():  # an incremental job has found nothing new
            _write_no_columns(file)
        return run


def _has_only_placeholder(file: IO[bytes], run: Run) -> bool:
    """Whether a result has no records, and only the column that the engine gives to a file without any."""
    if run.records_out:
        return False
    import nanoarrow as na

    file.flush()
    head = io.BytesIO(os.pread(file.fileno(), 4096, 0))  # a buffered read would move the descriptor
    with contextlib.suppress(RuntimeError), na.ArrayStream.from_readable(head) as stream:  # an unknown type
        fields = [(f.name, b"arrow.json" in dict(f.metadata.items()).values()) for f in stream.schema.fields]
        return fields == [("json", True)] and not any(len(batch) for batch in stream)
    return False


def _write_no_columns(file: IO[bytes]) -> None:
    import nanoarrow as na
    from nanoarrow.ipc import StreamWriter

    with StreamWriter.from_writable(file) as writer:
        writer.write_stream(na.c_array_from_buffers(na.struct([]), 0, [None]))


def _path(source: str | Frame, spare: Path) -> str:
    """Returns a source's path. A Frame is written to `spare`."""
    if isinstance(source, str):
        return source
    source.write(str(spare))
    return str(spare)


def _is_whole_file(letter: dict[str, Any]) -> bool:
    """Reports whether a bad record is the unchanged record of a file on this machine."""
    found = re.match(r'{"path":"(?:[^"\\]|\\.)*","size":(\d+)(?:}|,"content":")', letter.get("record", ""))
    path = letter.get("file", "")
    return bool(found and os.path.isfile(path) and os.path.getsize(path) == int(found[1]))


def _refuse_large(_: object) -> None:
    raise ValueError("the call can't be repeated: its input is so large that only its text was kept")
