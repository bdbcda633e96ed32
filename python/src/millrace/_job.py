"""Runs one job: writes its job file, starts the binary, and turns the outcome into a Run or an error."""

from __future__ import annotations

import json
import os
import signal
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Literal

from ._errors import BadInput, FailedCallLoader, JobError, Run, build_job_error, read_bad_inputs
from ._events import EventReader
from ._options import STREAM_OPTIONS, Options, note_text, to_flags, with_option_names
from ._program import Process

if TYPE_CHECKING:
    from ._feed import Items

__all__ = ["Job", "Options", "Run", "Target", "is_topic"]

_INTERRUPTED = (128 + signal.SIGTERM, -signal.SIGTERM)  # exit statuses; the second comes from an early signal
_MISSING_PACKAGE_HINT = (
    "installed packages are not sent to the workers, even those from pip install --target: "
    "install the package on the workers"
)

_keyed_jobs: weakref.WeakValueDictionary[Path, Job] = weakref.WeakValueDictionary()  # by folder


def is_topic(source: object) -> bool:
    """Reports whether a source is a Kafka URL."""
    return isinstance(source, str) and source.startswith("kafka://")


@dataclass(frozen=True)
class Target:
    """Where a job runs.

    Attributes:
        kind: This machine, a cluster, or hosts that ssh reaches.
        options: The flags of every job, such as `server` or `ssh`. A job's own flags override them.
        trusted: Whether the workers' pickles may run code in the caller.
    """

    kind: Literal["local", "cluster", "ssh"] = "local"
    options: Mapping[str, Any] = field(default_factory=dict, hash=False)
    trusted: bool = True


class Job:
    """A job. Closing it, dropping it, or the caller's death stops the job and removes its folder.

    Attributes:
        target: Where the job runs.
        folder: A private folder. Inputs and tables in it travel to a cluster, and a key compares
            them by content.
        output: The result.
        versions: For the `python` of each stage, a function that hashes its code and captured values.
        dependency_bad_inputs: The inputs that the jobs of its tables have sent to the dead letters.
    """

    def __init__(self, target: Target) -> None:
        self.target = target
        self._process = Process()
        self._close = weakref.finalize(self, self._process.close)
        self.folder = self._process.folder
        self.output: IO[bytes] = self._process.output
        self.versions: dict[str, Callable[[], str]] = {}
        self.dependency_bad_inputs: list[BadInput] = []
        self._is_interrupted = False

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops the job if it still runs, and waits until its processes have ended."""
        self._close()

    def interrupt(self) -> None:
        """Tells a stream to write its checkpoint and end. `wait` then returns as after a success."""
        self._is_interrupted = True
        if self.target.kind == "cluster" and not self._process.feeder:
            self._events.print_note("on a cluster, the next run of a stream may repeat its last 40 s of work")
        self._process.interrupt()

    def warn_if_stream(self) -> None:
        """Prints a hint if the job is a stream, because waiting for a stream blocks the script."""
        if self._is_stream and not self._process.feeder:  # an iterator may end
            self._events.print_note(
                "the script waits here until Ctrl-C: wait=False lets it continue", hint=True
            )

    @property
    def is_stopping(self) -> bool:
        """Whether the caller has interrupted or closed the job, or is ending."""
        return self._is_interrupted or not self._close.alive

    def start(
        self,
        spec: dict[str, Any],
        items: Items | None = None,
        /,
        *,
        restore: FailedCallLoader | None = None,
        **flags: Any,
    ) -> None:
        """Starts the job of a job file, and feeds it `items`. A bad input calls `restore` when it is used."""
        has_function = any("python" in stage for stage in spec.get("stages", []))
        if flags.get("env") and not has_function:
            raise TypeError("env= can only be used with a function: give it to map or map_batches")
        flags = {**self.target.options, **{name: value for name, value in flags.items() if value is not None}}
        if not has_function:
            flags.pop("requirements", None)  # a client with this option also runs plain queries
        if "ssh" in flags and self.target.kind == "local":  # it would trust the hosts like this machine
            raise TypeError("ssh= is not an option of a job: use mill.ssh(hosts).map, .read or .sql")

        self._is_incremental = bool(flags.get("incremental"))
        if self._is_incremental and self._has_input_in_folder(spec):
            raise TypeError(
                "incremental=True needs files or a topic, because it can't tell which items or rows in "
                "memory are new: use mill.read(path)"
            )
        self._is_stream = bool(flags.get("follow"))
        if not self._is_stream and (given := [name for name in STREAM_OPTIONS if name in flags]):
            raise TypeError(f"{given[0]}= is for streams: leave it out, or give follow=True to read")

        if items:
            _check_flags_for_items(flags)

        self._restore: FailedCallLoader | None = restore
        if env := flags.pop("env", None):  # it may contain secrets, and other users can read a command line
            for stage in spec.get("stages", []):
                if "python" in stage:
                    stage["python_options"]["env"] = {name: str(value) for name, value in env.items()}

        advice = self._choose_key(flags)
        if name := flags.get("key") or (self._is_stream and flags.get("output")):
            spec = self._with_stable_inputs(spec, name)
        if flags.get("key") or flags.get("incremental"):
            self._add_versions(spec)

        self._events = events = EventReader(bool(flags.get("quiet")), self.target.trusted, advice)
        if flags.get("output_format") == "arrow":  # a loop has no bookmark, even with a key
            events.hidden_note_kinds.add("stream_starts_over")
        if self.target.kind == "cluster":
            command, flags = "submit", self._cluster_flags(spec, flags)
        else:
            command, flags = "run", {**flags, "upload": None}
        inputs = []
        if any(map(is_topic, spec.get("source", {}).get("files", []))):  # only an argument can be such a URL
            inputs, flags["follow"] = spec["source"]["files"], self._is_stream
            spec = {**spec, "source": {"files": ["replaced-by-the-arguments"]}}

        path = self.folder / "job.json"
        path.write_text(json.dumps(spec, ensure_ascii=False), encoding="utf-8")
        arguments = to_flags({**flags, "quiet": True, "log_format": "text"})
        if items:
            from ._feed import Feeder

            self._process.feeder = Feeder(items)
        read_events = partial(events.read_events, (self.folder / "letters").open("wb"))
        with events.pipe_to(read_events) as pipe, events.pipe_to(events.read_log) as log:
            self._process.start([command, *arguments, "--", str(path), *inputs], pipe.fileno(), log.fileno())
        self._process.on_stop = partial(events.report_stop, self.target.kind == "cluster")
        if feeder := self._process.feeder:
            feeder.start(partial(_interrupt_once_submitted, self._process, events))

    def _choose_key(self, flags: dict[str, Any]) -> str:
        """Generates a key for a finite job with functions, unless its key is "". Returns how to resume it."""
        if flags.get("key") or flags.get("incremental"):
            return "run the same line again"
        if flags.pop("key", None) == "" or not self.versions or self._is_stream:
            return ""
        flags.update(key=f"py-{os.urandom(6).hex()}", temporary_key=True)
        return f"run the same line with key={flags['key']!r} among its options"

    def _add_versions(self, spec: dict[str, Any]) -> None:
        """Gives the engine a version to compare for each function, whose pickle differs in each run."""
        for stage in spec.get("stages", []):
            if version := self.versions.get(stage.get("python")):
                options = stage["python_options"]
                options["module"] = f"# millrace-version: {version()}\n{options['module']}"

    def _is_in_folder(self, path: str) -> bool:
        return path.startswith((f"{self.folder}/", f"{self.folder.resolve()}/"))

    def _has_input_in_folder(self, spec: dict[str, Any]) -> bool:
        return any(map(self._is_in_folder, spec.get("source", {}).get("files", [])))

    def _with_stable_inputs(self, spec: dict[str, Any], key: str) -> dict[str, Any]:
        """Renames the folder after a hash of its inputs, because a job identifies files by path and mtime."""
        import hashlib

        files, tables = spec.get("source", {}).get("files", []), spec.get("tables", {})
        if not (inputs := list(filter(self._is_in_folder, [*files, *tables.values()]))):
            return spec

        # Hash the target's kind too: a local job trusts its results, so it must not resume an untrusted job.
        digest = hashlib.sha256(f"{os.getuid()} {self.target.kind} {key}\n".encode())
        for path in inputs:
            os.utime(path, (1, 1))
            with open(path, "rb") as file:
                while block := file.read(1 << 20):
                    digest.update(block)
        stable = self.folder.with_name(f"millrace-{digest.hexdigest()[:32]}")

        if earlier := _keyed_jobs.get(stable):  # a notebook's cell runs again
            earlier.close()
        self._process.move_folder(stable)
        _keyed_jobs[stable] = self

        moved = {path: str(stable / Path(path).relative_to(self.folder)) for path in inputs}
        if files:
            spec = {**spec, "source": {**spec["source"], "files": [moved.get(path, path) for path in files]}}
        return {**spec, "tables": {name: moved.get(path, path) for name, path in tables.items()}}

    def _cluster_flags(self, spec: dict[str, Any], flags: dict[str, Any]) -> dict[str, Any]:
        if flags.pop("store", None):
            self._events.print_note("store= is ignored, because a cluster has its own store", hint=True)
        if self._has_input_in_folder(spec):
            flags["upload"] = True
        flags["upload_table"] = [
            name for name, path in spec.get("tables", {}).items() if self._is_in_folder(path)
        ]
        return {**flags, "wait": True, "cancel_on_interrupt": True}

    def wait(self) -> Run:
        """Waits for the job's end, and discards any unread output.

        Raises:
            JobError: The job has failed, or was refused. An exception from its items is raised as it is.
        """
        status, events = self._process.wait(), self._events
        events.join()
        restore, self._restore = self._restore, None  # it may keep a large file alive
        advice = events.take_resume_advice()

        if (feeder := self._process.feeder) and feeder.error:
            raise feeder.error
        if self._is_interrupted and status in _INTERRUPTED:
            return Run(
                events.summary or {},
                read_bad_inputs(self.folder / "letters", restore) + self.dependency_bad_inputs,
            )
        if events.summary is None:
            how = f"was killed by signal {-status}" if status < 0 else f"ended with status {status}"
            raise JobError(f"the millrace binary {how}\n{''.join(events.log)}{advice}".rstrip())

        run = Run(events.summary, read_bad_inputs(self.folder / "letters", restore))
        if status:
            message = run.stats["error"] or "".join(events.log)
            if refusal := run.stats.get("refusal"):
                message = note_text(refusal)
            elif not run.id or (self._is_stream and _is_plain_engine_error(run)):
                message = with_option_names(message)
            message = message.replace(f"{self.folder.resolve()}/", "")
            hints = [*events.hints, advice]
            if self.target.kind != "local" and "No module named" in message:
                hints.insert(0, _MISSING_PACKAGE_HINT)
            raise build_job_error(run, message, hints, restore)

        if run.bad:
            if advice and self._is_incremental:  # the same line would read only newer input
                advice = f"to run them again with the same code: millrace retry {run.id}"
            events.print_note(
                f"bad inputs sent to the dead letters: {len(run.bad):,}; see .bad{advice and '; '}{advice}",
                hint=True,
            )
        run.bad += self.dependency_bad_inputs
        return run


def _interrupt_once_submitted(process: Process, events: EventReader) -> None:
    """Stops a job whose items have failed. It isn't a method, so the feeder doesn't keep the Job alive."""
    events.await_submission()
    process.interrupt()


def _check_flags_for_items(flags: Mapping[str, Any]) -> None:
    """Raises an error if the flags don't suit a job that reads an iterable."""
    if flags.get("explain") or not flags.get("follow"):
        raise TypeError(
            "an iterable with follow=True can only run as a stream, so it has no schema or plan in advance: "
            "use take(n), or pass some of the items to from_items"
        )
    if flags.get("key"):
        raise TypeError("key= can't resume a stream over an iterable, which has no position: leave it out")
    if flags.get("format", "json") != "json":
        raise TypeError(f"an iterable of dicts can't be read as {flags['format']}: use read without format=")


def _is_plain_engine_error(run: Run) -> bool:
    """Reports whether a job's failure is plain text of the engine. A call's error may quote other flags."""
    failure = run.stats["job"].get("failure", {})
    has_remedies = any(note["remedies"] for note in failure.get("notes", []))
    return not (has_remedies or any(map(failure.get, ("call", "detail", "bad_records"))))
