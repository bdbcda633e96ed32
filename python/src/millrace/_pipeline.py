"""The source and the stages of a Dataset, and their job file."""

from __future__ import annotations

import binascii
import contextlib
import io
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import IO, Any, cast

from . import _results
from ._errors import Restored
from ._frames import Frame, source_of
from ._function import Function
from ._job import Job, Run, Target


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
        options = stage["python_options"] = {**stage["python_options"], **_given(self.python_options)}
        # With the format files, the engine reads the files only for a module that has this word.
        options["module"] += "\n# content\n"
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

    def file_argument(self, path: str) -> Any:
        """Returns the argument for a file in the format files."""
        content = Path(path).read_bytes()
        record = {"path": path, "size": len(content), "content": content}
        if not self.python_options.get("batches"):
            return record
        stream = io.BytesIO()
        cast(Frame, source_of([record])).write(stream)
        return self.argument(stream.getvalue(), True)


def _given(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


@dataclass(frozen=True)
class Pipeline:
    """A job that hasn't started. A stage that is a `str` is a query."""

    target: Target
    sources: tuple[str | Frame, ...] = ()
    stages: tuple[str | Call, ...] = ()
    tables: Mapping[str, str | Frame] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)

    @property
    def is_incremental(self) -> bool:
        """Whether the job reads only new input."""
        return bool({**self.target.options, **self.options}.get("incremental"))

    def then(self, stage: str | Call, **options: Any) -> Pipeline:
        """Returns the pipeline with another stage."""
        return replace(self, stages=(*self.stages, stage), options={**self.options, **options})

    @contextlib.contextmanager
    def started(self, sink: Mapping[str, Any] | None = None, /, **flags: Any) -> Iterator[Job]:
        """Starts the job, and stops it at the end of the block."""
        with Job(self.target) as job:
            stages, calls = [], {}
            for stage in self.stages or ("FROM input",):
                stages.append({"sql": stage} if isinstance(stage, str) else stage.stage(job))
                if isinstance(stage, Call):
                    calls[stages[-1]["python"]] = stage
            spec: dict[str, Any] = _given({"stages": stages, "sink": sink})
            if self.sources:
                spec["source"] = {"files": [_path(s, job.folder / "input.arrows") for s in self.sources]}
            for i, (name, table) in enumerate(self.tables.items()):
                spec.setdefault("tables", {})[name] = _path(table, job.folder / f"table-{i}.arrows")
            job.start(spec, restore=partial(self._restore, calls), **{**self.options, **flags})
            yield job

    def _restore(self, calls: dict[str, Call], letter: dict[str, Any]) -> Restored | None:
        failed = letter["failure"].get("call", {})
        if not (call := calls.get(failed.get("function", ""))):
            return None
        if failed["argument"]:
            argument = call.argument(binascii.a2b_base64(failed["argument"]), self.target.trusted)
        elif self._gets_own_files(call) and os.path.isabs(letter["file"]):
            argument = call.file_argument(letter["file"])
        else:
            return letter.get("record"), _refuse_large
        return argument, call.function.local()

    def _gets_own_files(self, call: Call) -> bool:
        """Reports whether a function's records are files, which its failures may name for reading."""
        return self.target.trusted and self.options.get("format") == "files" and call is self.stages[0]

    def limited(self, records: int) -> tuple[Pipeline, list[Pipeline]]:
        """Limits the records between the last functions. Also returns the pipeline up to each limit.

        A function without `columns` finishes before the next one starts, so a final LIMIT can't stop it.
        """
        pipeline, parts = replace(self, stages=()), []
        for i, stage in enumerate(self.stages):
            pipeline, later = pipeline.then(stage), self.stages[i + 1 :]
            waits = isinstance(stage, Call) and not stage.fields["columns"]
            if waits and later and all(isinstance(other, Call) for other in later):
                pipeline = pipeline.then(f"FROM input LIMIT {records}")
                parts.append(pipeline)
        return pipeline, parts

    def result(self) -> tuple[IO[bytes], Run]:
        """Runs the job to its end. Returns a file without a name that holds the result as Arrow."""
        import shutil
        import tempfile

        with contextlib.ExitStack() as on_failure, self.started(output_format="arrow") as job:
            file = on_failure.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(job.output, file)
            run = job.wait()
            if not file.tell():  # an incremental job has found nothing new
                _write_no_columns(file)
            on_failure.pop_all()
        file.seek(0)
        return file, run


def _write_no_columns(file: IO[bytes]) -> None:
    import nanoarrow as na
    from nanoarrow.ipc import StreamWriter

    with StreamWriter.from_writable(file) as writer:
        writer.write_stream(na.c_array_from_buffers(na.struct([]), 0, [None]))


def _path(source: str | Frame, spare: Path) -> str:
    """Returns a source's path. A Frame is written to `spare`."""
    if isinstance(source, str):
        return source
    with spare.open("wb") as file:
        source.write(file)
    return str(spare)


def _refuse_large(_: object) -> None:
    raise ValueError("the call can't be repeated: its input is so large that only its text was kept")
