"""The source and the stages of a Dataset, and their job file."""

from __future__ import annotations

import binascii
import contextlib
import io
import json
import os
import pickle
import re
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from . import _results
from ._errors import FailedCall
from ._frames import Frame, import_optional
from ._function import Function
from ._job import Job, Run, Target, is_topic
from ._options import STREAM_OPTIONS, merged
from ._sharing import Step, new_step, shared_steps, uneven_readers, unifies_schema

if TYPE_CHECKING:
    from ._feed import Items

# Previews such as `head` and `count` ignore these options, so they don't use a key or advance a bookmark.
_STORE_OPTIONS = ("store", "key", "if_changed", "incremental")
# These options also apply to the jobs of a Dataset's tables, and after `materialize`.
_INHERITED_OPTIONS = ("quiet", "max_bad", "time_zone", "slots", "max_memory")
# These options also apply to the functions of a Dataset's tables.
_CALL_OPTIONS = (
    *("concurrency", "rate", "retries", "timeout", "env"),
    *("python_env", "python_interpreter", "requirements"),
)
# If a job is split in two at a shared step, only the first part gets these options and the CSV options.
_SOURCE_OPTIONS = (
    *("format", "types", "all_text", "union_by_name", "encoding", "input_compression", "hive_partitioning"),
    *("hidden", "record_start", "max_record", "batch_files"),
)
# Only the second part gets these options.
_OUTPUT_OPTIONS = (
    *("output", "output_format", "output_name", "overwrite", "append", "overwrite_partitions"),
    *("partition_by", "single", "compression", "row_group_size", "dead_letters"),
)
# A job can read a table with these options.
_TABLE_OPTIONS = ("format", "record_start")
_NO_COLUMNS = "nothing"
_SHARED_TABLE = "__shared"
_ONLY_PICKLES = "pickles"
_PICKLED = "__pickled_7f3a9c51"  # the digits keep it apart from the user's columns
_WITHOUT_PICKLES = f"SELECT * EXCLUDE {_PICKLED} FROM input"
_UNPICKLE = "unpickle"


@dataclass(frozen=True)
class Call:
    """A stage that calls a function. `fields` and `python_options` are as in the job file."""

    verb: str
    function: Function
    fields: Mapping[str, Any]
    python_options: Mapping[str, Any]

    def __repr__(self) -> str:
        return f"{self.verb}({self.function.name})"

    def step_after(self, previous: Step | None, step: Step) -> Step:
        """Returns this call's step, with the fields about uneven records."""
        options = self.python_options
        gets_uneven = bool(previous and previous.is_uneven and not options.get("group_by"))
        keeps_records = bool(options.get("filter") or options.get("column"))
        is_undeclared = not options.get("filter") and not self.fields.get("columns")
        earlier = previous.uneven_columns if previous and gets_uneven else ()

        columns: list[str] = []
        if keeps_records and (earlier or not gets_uneven):
            own = options.get("column", "")
            columns = [name for name in earlier if name.lower() != own.lower()]
            columns += [own] if is_undeclared else []
        return replace(
            step,
            is_uneven=is_undeclared or (gets_uneven and keeps_records),
            uneven_input=previous if gets_uneven else None,
            uneven_columns=tuple(columns),
        )

    def stage(self, job: Job) -> dict[str, Any]:
        """Returns the stage of the job file."""
        stage = {**self.function.stage(job), **_without_none(self.fields)}
        stage["python_options"] = {**stage["python_options"], **_without_none(self.python_options)}
        return stage

    def decode_argument(self, encoded: bytes, trusted: bool) -> Any:
        """Decodes the argument of a failed call."""
        from ._unpickle import loads

        if not self.python_options.get("batches"):
            return loads(encoded, trusted)[0]
        _results.check_format(self.python_options["format"], "a failed batch")
        with tempfile.TemporaryFile() as file:
            os.pwrite(file.fileno(), encoded, 0)
            return _results.read_all(file, self.python_options["format"])

    def replay(self, argument: Any) -> Any:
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
        pa, stream = import_optional("pyarrow", "a failed batch"), io.BytesIO()
        table = pa.Table.from_pylist([record])
        with pa.ipc.new_stream(stream, table.schema) as writer:
            writer.write(table)
        return self.decode_argument(stream.getvalue(), True)


def _only(options: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: options[name] for name in names if name in options}


def _without(options: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in names}


def _returns_nothing() -> Call:
    return Call("map", Function(lambda _: None), {}, {})


def _without_none(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


class _ActionState:
    """The jobs that run before the job of an action, such as `count` or `write`.

    Attributes:
        shared: The result of `shared_steps`.
        uneven_readers: The result of `uneven_readers`.
        has_function: Whether any of the jobs calls a function.
        done: The finished jobs, by their shared step, or else by the `id` of their table.
        pickled: The shared steps whose result has a column of pickles.
        options: The options that the readers of each job in `done` have given it.
    """

    def __init__(self, pipeline: Pipeline) -> None:
        last = pipeline.steps[-1] if pipeline.steps else Step()
        self.shared = shared_steps(last)
        self.uneven_readers = uneven_readers(last)
        self.has_function = last.has_function
        self.done: dict[Step | int, tuple[Pipeline, Run]] = {}
        self.pickled: set[Step] = set()
        self.options: dict[Step | int, dict[str, Any]] = {}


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
    # By table name: the SQL text to replace, and its replacement, if the table turns out to have no columns.
    if_empty: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    is_one_block: bool = False  # after repartition(1)
    is_table: bool = False  # another job of the same action reads the result
    records: tuple[str, ...] = ()  # lines of input that are part of the job, in place of sources
    items: Items | None = None  # the iterable that a stream reads, in place of sources
    steps: tuple[Step, ...] = field(default=(), compare=False)  # one for each stage, until the tables exist

    @property
    def has_calls(self) -> bool:
        """Whether a stage is a function."""
        return any(isinstance(stage, Call) for stage in self.stages)

    @property
    def is_incremental(self) -> bool:
        """Whether the job reads only new input."""
        return bool({**self.target.options, **self.options}.get("incremental"))

    @property
    def is_stream(self) -> bool:
        """Whether the job never ends."""
        return bool({**self.target.options, **self.options}.get("follow"))

    def as_bounded_job(self) -> Pipeline:
        """Returns a stream as a job over all of its present input."""
        if not self.is_stream:
            return self
        options = _without(self.options, *STREAM_OPTIONS, "since", "delay")
        return replace(self, options={**options, "follow": False})

    def with_stage(
        self, stage: str | Call, tables: Mapping[str, str | Frame | Pipeline] | None = None, /, **options: Any
    ) -> Pipeline:
        """Returns the pipeline with another stage, and with the tables that are new in that stage."""
        tables = tables or {}
        chains = [self, *(table for table in tables.values() if isinstance(table, Pipeline))]
        inputs = [chain.steps[-1] for chain in chains if chain.steps]
        step = new_step(stage if isinstance(stage, str) else None, inputs, tables)
        previous = self.steps[-1] if self.steps else None
        if isinstance(stage, Call):
            step = stage.step_after(previous, step)
        elif (
            previous and previous.is_uneven and not (tables or unifies_schema(stage))
        ):  # it may run row by row
            step = replace(step, is_uneven=True, uneven_input=previous)
        return replace(
            self,
            stages=(*self.stages, stage),
            steps=(*self.steps, step),
            tables={**self.tables, **tables},
            options=merged(self.options, options),
        )

    def with_stable_order(self) -> Pipeline:
        """Returns a pipeline that produces its records in the same order in every run."""
        if not self.ordered:
            return self
        stages = tuple(self.ordered.get(i, stage) for i, stage in enumerate(self.stages))
        return replace(self, stages=stages, ordered={})

    def without_store(self) -> Pipeline:
        """Returns the pipeline without its key and its bookmark."""
        return replace(self, options={**_without(self.options, *_STORE_OPTIONS), "key": ""})

    def computed_tables(self) -> dict[str, Pipeline]:
        """Returns the tables that need a job of their own, before this one."""
        return {n: t for n, t in self.tables.items() if isinstance(t, Pipeline) and not self._can_read(t)}

    def _can_read(self, table: Pipeline) -> bool:
        """Reports whether this job would get a table's records by reading its source."""
        if table.stages or len(table.sources) != 1 or is_topic(table.sources[0]):
            return False
        if isinstance(table.sources[0], Frame):
            return set(table.options) <= {*_INHERITED_OPTIONS, *_TABLE_OPTIONS}
        uploads = self.options.get("upload") or any(isinstance(source, Frame) for source in self.sources)
        same_files = table.target == self.target and not (uploads and self.target.kind == "cluster")
        return same_files and set(table.options) <= {"format"}

    def _as_table(self, name: str, reader: Pipeline) -> Pipeline:
        """Returns the pipeline with the options that it takes from the job that reads it."""
        if self.options.get("incremental"):
            raise TypeError(
                "a Dataset that is joined or passed in tables= must provide all its records: "
                "set incremental=True only on the main Dataset"
            )
        given = {**reader.target.options, **reader.options}
        options = _only(reader.options, *_INHERITED_OPTIONS, *(_CALL_OPTIONS if self.has_calls else ()))
        options.update(self.without_store().options, incremental=False)
        has_bookmark = reader.is_incremental or reader.is_stream
        if given.get("key") and not has_bookmark:  # a retry needs the same table
            options.update(_only(given, "store", "if_changed"), key=f"{given['key']}.{name}")
        if inherited := reader.options.get("param"):
            options["param"] = {**inherited, **(self.options.get("param") or {})}
        return replace(self, options=options, is_table=True)

    def _with_used_params(self) -> Pipeline:
        """Removes the parameters that only other jobs of an action use, which this job would refuse."""
        if self.has_calls or not (params := self.options.get("param")):
            return self
        used = {name.lower() for name in re.findall(r"\$(\w+)", " ".join(map(str, self.stages)))}
        own = {name: params[name] for name in params if name.lower() in used}
        return replace(self, options={**self.options, "param": own})

    def _run_dependencies(self, action: _ActionState) -> Pipeline:
        """Runs the jobs that this one needs first, and returns a pipeline that reads their results."""
        rest = self._run_shared_prefix(action)
        tables, stages = dict(rest.tables), rest.stages
        for name, table in rest.computed_tables().items():
            result = table._result_as_table(name, self, action)
            if table.steps and table.steps[-1] in action.pickled:
                result, _ = result._without_pickles(result)._as_table(f"{name}.plain", self).materialized()
            tables[name] = result
            if result.lacks_columns and name in self.if_empty:
                stages = tuple(s.replace(*self.if_empty[name]) if isinstance(s, str) else s for s in stages)
        return replace(rest, tables=tables, stages=stages, steps=())

    def _result_as_table(self, name: str, reader: Pipeline, action: _ActionState) -> Pipeline:
        """Returns a pipeline that reads this one's result. The job runs only once in an action."""
        step = self.steps[-1] if self.steps else None
        key = step if step and step in action.shared else id(self)
        table = self._as_table(name, reader)
        # One result serves all readers, so they must agree on its parameters.
        action.options[key] = merged(action.options.get(key, {}), table.options)
        if key in action.done:
            return action.done[key][0]

        if isinstance(key, Step):
            # One of the readers may have a seed, which needs the same order in each action.
            table = table.with_stable_order()._run_dependencies(action)
            counts = [step.reads_only for step in action.shared[key]]
            if None not in counts:
                table = table.with_stage(f"FROM input LIMIT {max(count or 0 for count in counts)}")

            needs_pickles = any(step.uneven_input is key for step in action.uneven_readers)
            if needs_pickles:
                table = table._then_pickle(key.uneven_columns)
            action.done[key] = table.materialized(as_lines=action.has_function and table._yields_lines())
            if needs_pickles and not action.done[key][0].lacks_columns:
                action.pickled.add(key)
        else:
            action.done[key] = table._run_dependencies(action).materialized()
        return action.done[key][0]

    def _run_shared_prefix(self, action: _ActionState) -> Pipeline:
        """Computes the stages up to the last shared step, and returns the rest, which reads their result."""
        cut = max((i + 1 for i, step in enumerate(self.steps[:-1]) if step in action.shared), default=0)
        if not cut:
            return self
        if self.is_incremental:
            raise TypeError(
                "incremental=True reads only new records, but a table needs all, so a Dataset that is "
                "used for both would run its function or its random step twice: first write that Dataset "
                "with incremental=True, and then read its output"
            )
        shared = self._first_stages(cut)._result_as_table(f"shared_{cut}", self, action)
        return self._later_stages(cut, shared, action)

    def _first_stages(self, count: int) -> Pipeline:
        """Returns a job of the first stages, without this job's output."""
        steps = self.steps[:count]
        first = replace(
            self.without_store(),
            stages=self.stages[:count],
            steps=steps,
            tables={name: self.tables[name] for step in steps for name in step.table_names},
        )
        return first._without_options(*_OUTPUT_OPTIONS, dropped_tables={*self.tables} - {*first.tables})

    def _later_stages(self, start: int, shared: Pipeline, action: _ActionState) -> Pipeline:
        """Returns a job of the stages from an index on. `shared` has the result of the earlier stages."""
        # As a source, the result would make a cluster's client upload all files that the job names.
        rest = Pipeline(
            self.target, options=self.options, is_one_block=self.is_one_block, is_table=self.is_table
        )
        rest = rest.with_stage(f"FROM {_SHARED_TABLE}", {_SHARED_TABLE: shared})
        if self.target.kind == "cluster" and any(isinstance(source, Frame) for source in self.sources):
            rest = replace(rest, options={**rest.options, "upload": True})

        if shared.lacks_columns:  # after a function, a query may refer to columns that don't exist
            rest = rest.with_stage(_returns_nothing())
        elif self.steps[start] in action.uneven_readers:
            rest = rest._then_unpickle(self.steps[start - 1].uneven_columns)
        elif self.steps[start - 1] in action.pickled:
            rest = rest._without_pickles(shared)

        dropped = {name for step in self.steps[:start] for name in step.table_names}
        dropped -= {name for name in dropped if self._may_read(name, start)}
        tables = {**rest.tables, **_without(self.tables, *dropped)}
        rest = replace(rest, stages=(*rest.stages, *self.stages[start:]), tables=tables)
        csv_options = [name for name in self.options if name.startswith("csv_")]
        return rest._without_options(*_SOURCE_OPTIONS, *csv_options, dropped_tables=dropped)

    def _then_pickle(self, columns: tuple[str, ...]) -> Pipeline:
        """Adds a column with the pickle of some columns, or else of the record, as a function gets them."""
        function = Function(lambda *values: pickle.dumps(values))
        fields = {**self._unlimited_rate(), "columns": f"{_PICKLED} BLOB"}
        return self.with_stage(
            Call("with_column", function, fields, {"column": _PICKLED, "inputs": [*columns]})
        )

    def _then_unpickle(self, columns: tuple[str, ...] = ()) -> Pipeline:
        """Undoes `_then_pickle`. The function also gets the stored values, which keeps their Arrow types."""
        if not columns:
            function = Function(lambda record: pickle.loads(record[_PICKLED])[0])
            return self.with_stage(Call(_UNPICKLE, function, self._unlimited_rate(), {}))
        restored = self
        for i, name in enumerate(columns):
            function = Function(lambda pickled, _, index: pickle.loads(pickled)[index], [i])
            options = {"column": name, "inputs": [_PICKLED, name]}
            restored = restored.with_stage(Call(_UNPICKLE, function, self._unlimited_rate(), options))
        return restored.with_stage(_WITHOUT_PICKLES)

    def _without_pickles(self, stored: Pipeline) -> Pipeline:
        """Removes the pickles of a stored result. A query can't remove the only column."""
        return (
            self._then_unpickle() if stored._reads_frame(_ONLY_PICKLES) else self.with_stage(_WITHOUT_PICKLES)
        )

    def _unlimited_rate(self) -> dict[str, Any]:
        """Returns fields that exempt an internal stage from the job's rate limit, if the job has one."""
        has_rate = {**self.target.options, **self.options}.get("rate")
        return {"limits": {"rate": "1000000/s"}} if has_rate else {}

    def _may_read(self, table: str, start: int) -> bool:
        """Reports whether a stage from an index on may read a table that came with an earlier stage."""
        word = re.compile(rf"(?<!\w){re.escape(table)}(?!\w)", re.IGNORECASE)
        verb_tables = set(self.if_empty)  # `join` and `union` read only their own tables
        later = zip(self.stages[start:], self.steps[start:], strict=True)
        readers = [stage for stage, step in later if verb_tables.isdisjoint(step.table_names)]
        return any(word.search(s) if isinstance(s, str) else table not in verb_tables for s in readers)

    def _without_options(self, *names: str, dropped_tables: set[str]) -> Pipeline:
        """Removes options from a part of a job, and also those for the other part's steps or tables."""
        options = _without(self.options, *names)
        if not self.has_calls:
            options = _without(options, *_CALL_OPTIONS, "speculate", "gpu_devices")
        if not any(isinstance(stage, str) for stage in self.stages):
            options = _without(options, "partitions")
        if given := options.get("table_option"):
            options["table_option"] = {
                k: given[k] for k in given if k.rpartition(".")[0] not in dropped_tables
            }
        return replace(self, options=options)

    def _yields_lines(self) -> bool:
        """Asks the planner whether a next function would get each record as a `str`, and not as a `dict`."""
        if any(isinstance(stage, Call) and not stage.python_options.get("filter") for stage in self.stages):
            return False
        longer = self.without_store().with_stage("FROM input").with_stage(_returns_nothing())
        with longer.started(explain=True, json=True) as job:
            plan = job.output.read()
            job.wait()
        steps = [step for stage in json.loads(plan)["plan"]["stages"] for step in stage["steps"]]
        *_, query = (step["sql"] for step in steps if "sql" in step)
        *_, function = (step["python"] for step in steps if "python" in step)
        return function["after_program"] and [column["name"] for column in query["result"]] == ["line"]

    @property
    def lacks_columns(self) -> bool:
        """Whether the source is the materialized result of a function that has returned nothing."""
        return self._reads_frame(_NO_COLUMNS)

    def _ends_with_undeclared_column(self) -> bool:
        last = self.stages[-1] if self.stages else None
        return isinstance(last, Call) and "column" in last.python_options and not last.fields.get("columns")

    def _reads_frame(self, frame: str) -> bool:
        return any(isinstance(source, Frame) and source.name == frame for source in self.sources)

    def materialized(self, as_lines: bool = False) -> tuple[Pipeline, Run]:
        """Runs the job. Returns a pipeline that reads the result, and keeps the result's file alive."""
        keeper = Job(self.target)  # it never starts, but removes its folder even if the caller is killed
        with contextlib.ExitStack() as on_failure:
            on_failure.enter_context(keeper)
            with (keeper.folder / "result").open("w+b") as file:
                run = self._write_result(file, "lines" if as_lines else "arrow")
                name = "materialized" if as_lines else _result_frame_name(file, run)
                if self._ends_with_undeclared_column() and _is_empty(file, run):
                    name = _NO_COLUMNS  # a query would take the column of unknown type for an INTEGER
            on_failure.pop_all()

        os.utime(file.name, (1, 1))  # a job with a key sets this time, while others may read the file
        frame = Frame(name, lambda path: os.link(keeper.folder / "result", path))
        options = _only(self.options, *_INHERITED_OPTIONS)
        if as_lines:
            options.update(_only(self.options, "record_start"), format="lines")
        return Pipeline(self.target, (frame,), options=options, is_one_block=self.is_one_block), run

    @contextlib.contextmanager
    def started(self, sink: Mapping[str, Any] | None = None, /, **flags: Any) -> Iterator[Job]:
        """Starts the job, after those of its tables, and stops it at the end of the block."""
        action = _ActionState(self)
        ready = replace(self, options=merged(self.options, flags))._run_dependencies(action)
        if self.is_table or action.done:
            ready = ready._with_used_params()
        tables = ready.tables

        with Job(self.target) as job:
            job.dependency_bad_inputs = [bad for _, run in action.done.values() for bad in run.bad]
            stages, calls = [], {}
            for stage in ready.stages or ("FROM input",):
                stages.append({"sql": stage} if isinstance(stage, str) else stage.stage(job))
                # The caller can repeat a failed call, but must never unpickle a cluster's result.
                if isinstance(stage, Call) and stage.verb != _UNPICKLE:
                    calls[stages[-1]["python"]] = stage

            spec: dict[str, Any] = _without_none({"stages": stages, "sink": sink})
            if ready.sources:
                spec["source"] = {
                    "files": [_source_path(s, job.folder / "input.arrows") for s in ready.sources]
                }
            elif ready.records:
                spec["source"] = {"records": ready.records}
            elif ready.items:
                spec["source"] = {"stdin": True, "format": "json"}
            for i, (name, table) in enumerate(tables.items()):
                if isinstance(table, Pipeline):
                    if options := _only(table.options, *_TABLE_OPTIONS):
                        spec.setdefault("table_options", {})[name] = options
                    [table] = table.sources
                spec.setdefault("tables", {})[name] = _source_path(table, job.folder / f"table-{i}.arrows")

            job.start(spec, ready.items, restore=partial(self._restore_failed_call, calls), **ready.options)
            yield job

    def _restore_failed_call(self, calls: dict[str, Call], dead_letter: dict[str, Any]) -> FailedCall | None:
        failed = dead_letter["failure"].get("call", {})
        if not (call := calls.get(failed.get("function", ""))):
            return None
        if failed["argument"]:
            argument = call.decode_argument(binascii.a2b_base64(failed["argument"]), self.target.trusted)
        elif self.target.trusted and _is_whole_file(dead_letter):
            argument = call.file_argument(dead_letter["file"])
        else:
            return dead_letter.get("record"), _refuse_large
        return argument, call.replay

    def run_to_file(self) -> tuple[IO[bytes], Run]:
        """Runs the job to its end. Returns an anonymous temporary file that contains the Arrow result."""
        with contextlib.ExitStack() as on_failure:
            file = on_failure.enter_context(tempfile.TemporaryFile())
            run = self._write_result(file)
            if _has_only_placeholder(file, run):
                file.truncate(file.seek(0))
                _write_no_columns(file)
            on_failure.pop_all()
        file.seek(0)
        return file, run

    def _write_result(self, file: IO[bytes], format: str = "arrow") -> Run:
        with self.started(output_format=format) as job:
            shutil.copyfileobj(job.output, file)
            run = job.wait()
        if format == "arrow" and not file.tell():  # an incremental job has found nothing new
            _write_no_columns(file)
        return run


def _has_only_placeholder(file: IO[bytes], run: Run) -> bool:
    """Whether a result has no records, and only the column that the engine gives to a file without any."""
    if run.records_out:
        return False
    with contextlib.suppress(RuntimeError), _open_head(file) as stream:  # an unknown type
        fields = [(f.name, b"arrow.json" in dict(f.metadata.items()).values()) for f in stream.schema.fields]
        return fields == [("json", True)] and not any(len(batch) for batch in stream)
    return False


def _is_empty(file: IO[bytes], run: Run) -> bool:
    """Whether a result has no records, according to both the job's statistics and the file."""
    if run.records_out:
        return False
    with contextlib.suppress(RuntimeError), _open_head(file) as stream:  # an unknown type, or a large result
        return not any(len(batch) for batch in stream)
    return False


def _result_frame_name(file: IO[bytes], run: Run) -> str:
    """Returns the name of the Frame for a result in Arrow."""
    if _PICKLED.encode() in _first_bytes(file):  # other results with records need no nanoarrow
        with (
            contextlib.suppress(RuntimeError),
            _open_head(file) as stream,
        ):  # an unknown type, or many columns
            if [f.name for f in stream.schema.fields] == [_PICKLED]:
                return _ONLY_PICKLES
    return _NO_COLUMNS if _has_only_placeholder(file, run) else "materialized"


def _open_head(file: IO[bytes]) -> Any:
    """Returns the start of a result as an Arrow stream."""
    import nanoarrow as na

    return na.ArrayStream.from_readable(io.BytesIO(_first_bytes(file)))


def _first_bytes(file: IO[bytes]) -> bytes:
    file.flush()
    return os.pread(file.fileno(), 4096, 0)  # a buffered read would move the descriptor


def _write_no_columns(file: IO[bytes]) -> None:
    import nanoarrow as na
    from nanoarrow.ipc import StreamWriter

    with StreamWriter.from_writable(file) as writer:
        writer.write_stream(na.c_array_from_buffers(na.struct([]), 0, [None]))


def _source_path(source: str | Frame, frame_path: Path) -> str:
    """Returns a source's path. A Frame is written to `frame_path`."""
    if isinstance(source, str):
        return source
    source.write(str(frame_path))
    return str(frame_path)


def _is_whole_file(dead_letter: dict[str, Any]) -> bool:
    """Reports whether a bad record is the unchanged record of a file on this machine."""
    found = re.match(
        r'{"path":"(?:[^"\\]|\\.)*","size":(\d+)(?:}|,"content":")', dead_letter.get("record", "")
    )
    path = dead_letter.get("file", "")
    return bool(found and os.path.isfile(path) and os.path.getsize(path) == int(found[1]))


def _refuse_large(_: object) -> None:
    raise ValueError("the call can't be repeated: its input is so large that only its text was kept")
