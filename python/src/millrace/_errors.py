"""Describes how a job ended: its statistics, its bad inputs and its error."""

from __future__ import annotations

import binascii
import json
import re
import reprlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from ._advice import key_conflict_message, unknown_flag_message
from ._options import note_text
from ._program import snapshot_file

# An input, and the function that has failed on it.
FailedCall = tuple[Any, Callable[[Any], Any] | None]
# Recovers the failed call from a DeadLetter in JSON, or from a job's failure in the same form. It returns
# None if the failure wasn't in a Python call. It may be called after the job's folder has been deleted.
FailedCallLoader = Callable[[dict[str, Any]], FailedCall | None]

_short_repr = reprlib.Repr()
_short_repr.maxstring, _short_repr.maxother, _short_repr.maxdict = 200, 200, 12


def sanitize(text: str) -> str:
    """Replaces control characters, with which a worker or a record could take over a terminal."""
    return re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", "?", text)


class BadInput:
    """An input that caused a job to fail, or that was saved as a dead letter under `max_bad=`.

    Attributes:
        error: The error message, including where the error occurred.
        trace: The last lines that the function printed, and Python's traceback.
        file: The file that contains the input.
        offset: The input's position in that file; -1 if unknown.
    """

    def __init__(self, dead_letter: dict[str, Any], load: Callable[[], FailedCall]) -> None:
        self.error: str = dead_letter["failure"]["message"]
        self.trace: str = dead_letter["failure"]["detail"]
        self.file: str = dead_letter.get("file", "")
        self.offset = int(dead_letter.get("offset", -1))
        self._load = load

    @property
    def input(self) -> Any:
        """The argument of the failed call, which is loaded again each time you access this property.

        If the failure didn't occur in a function, this is the text of the record.
        """
        return self._load()[0]

    def replay(self) -> Any:
        """Repeats the failed call in this process so that you can debug it, and returns its result."""
        argument, function = self._load()
        if not function:
            raise ValueError(f"there is no Python call to repeat: {sanitize(self.error)}")
        return function(argument)

    def _input_repr(self) -> str:
        try:
            return _short_repr.repr(self.input)
        except Exception as problem:  # an input that is refused must not hide the job's outcome
            return f"<{problem}>"

    def __getstate__(self) -> dict[str, Any]:
        try:
            return {**vars(self), "_load": partial(tuple, [self.input, None])}
        except Exception as problem:
            return {**vars(self), "_load": partial(_raise, problem)}

    def __repr__(self) -> str:
        return f"BadInput(input={sanitize(self._input_repr())}, error={self.error!r})"


def _raise(problem: Exception) -> None:
    raise problem


def _restore_input(dead_letter: dict[str, Any], restore: FailedCallLoader | None) -> FailedCall:
    if restore and (restored := restore(dead_letter)):
        return restored
    if "binary_record" in dead_letter:
        return binascii.a2b_base64(dead_letter["binary_record"]), None
    return dead_letter.get("record"), None


def read_bad_inputs(path: Path, restore: FailedCallLoader | None) -> list[BadInput]:
    """Returns the inputs in a file of `dead_letter` events. Their records stay in the file."""
    events, bad = snapshot_file(path), []

    def load(start: int, end: int) -> FailedCall:
        return _restore_input(json.loads(events[start:end])["dead_letter"], restore)

    with path.open("rb") as lines:
        for line in lines:
            end = lines.tell()
            bad.append(BadInput(json.loads(line)["dead_letter"], partial(load, end - len(line), end)))
    return bad


class Run:
    """The outcome of a job.

    Attributes:
        id: The job's ID.
        records_in: The number of records that were read.
        records_out: The number of records in the result.
        seconds: The job's elapsed time, including the time to write the result.
        bad: The inputs that were saved as dead letters under `max_bad=`.
        stats: All statistics, as `millrace run --json` prints them.
    """

    def __init__(self, stats: dict[str, Any], bad: list[BadInput]) -> None:
        job = stats.get("job", {})
        counters = job.get("stats", {}).get("counters", {})
        self.id: str = job.get("id", "")
        self.records_in = int(counters.get("records_in", 0))
        self.records_out = int(counters.get("records_out", 0))
        self.seconds = float(stats.get("wall_time", "0").removesuffix("s"))
        self.bad = bad
        self.stats = stats

    def __repr__(self) -> str:
        counts = f"{self.records_in:,} records in, {self.records_out:,} out, {len(self.bad):,} bad"
        return f"<Run: {counts}, {self.seconds:.1f} s>"


class JobError(Exception):
    """Raised when a job or a call fails or is rejected.

    If one of your functions failed, the message includes its traceback and the input that caused the
    failure.

    Attributes:
        run: The statistics and the bad inputs up to the failure.
        code: The error code, such as `FAILED`, `CANCELLED` or `INVALID`.
        trace: The last lines that the function printed, and Python's traceback; empty if there is none.
    """

    __module__ = "millrace"

    def __init__(self, message: str, run: Run | None = None, culprit: BadInput | None = None) -> None:
        super().__init__(sanitize(message))
        self.run = run or Run({}, [])
        self.code: str = self.run.stats.get("error_code", "FAILED")
        self.trace: str = _failure(self.run).get("detail", "")
        self._culprit = culprit

    @property
    def input(self) -> Any:
        """The input that caused the job to fail, or None if the failure wasn't caused by a single input."""
        return self._culprit.input if self._culprit else None

    def replay(self) -> Any:
        """Repeats the failed call in this process so that you can debug it."""
        if not self._culprit:
            raise ValueError("there is no Python call to repeat: the job didn't fail on a single input")
        return self._culprit.replay()


def call_error(code: str, message: str) -> JobError:
    """Builds the error of a call that has failed as a whole."""
    return JobError(message, Run({"error_code": code}, []))


def item_error(item: Any, message: str, trace: str = "") -> JobError:
    """Builds the error of one item of a call."""
    culprit = BadInput({"failure": {"message": message, "detail": trace}}, lambda: (item, None))
    parts = [message, trace.rstrip(), f"input: {culprit._input_repr()}"]
    error = JobError("\n\n".join(filter(None, parts)), None, culprit)
    error.trace = trace
    return error


def _failure(run: Run) -> dict[str, Any]:
    return dict(run.stats.get("job", {}).get("failure", {}))


def _version_differences(message: str) -> list[str]:
    """Compares the versions that workers report after a failed import or unpickling with this machine's."""
    reported = ", ".join(re.findall(r"\(the worker has ([^()]+)\)", message))
    if not reported:
        return []
    from importlib import metadata

    distributions, differences = metadata.packages_distributions(), []
    for theirs in dict.fromkeys(reported.split(", ")):
        name = theirs.removeprefix("no ").partition(" ")[0]
        for distribution in filter(None, distributions.get(name, [])[:1]):
            if theirs != (ours := f"{name} {metadata.version(distribution)}"):
                advice = "install the same version there, for example with requirements="
                differences.append(f"this machine has {ours}, but a worker has {theirs}: {advice}")
    return differences


def build_job_error(run: Run, message: str, hints: list[str], restore: FailedCallLoader | None) -> JobError:
    """Builds the error of a failed run."""
    failure, culprit = _failure(run), None
    for note in failure.get("notes", []):
        if note["remedies"] or note["kind"] == "needs_whole_input":  # a cause is part of the message
            message = message.replace(note["text"], note_text(note))
    if (refusal := run.stats.get("refusal")) and refusal["kind"] == "unknown_flag":
        message = unknown_flag_message(refusal["values"]["flag"])
    elif refusal and refusal["kind"] == "key_taken":
        message = key_conflict_message(refusal["values"])

    hints = [*_version_differences(message), *hints]
    parts = [message, failure.get("detail", "").rstrip(), failure.get("output", "").rstrip()]
    if failure.get("bad_records") or failure.get("call"):
        dead_letter = {**(failure["bad_records"] or [{}])[0], "failure": failure}
        culprit = BadInput(dead_letter, partial(_restore_input, dead_letter, restore))
        parts.append(f"input: {culprit._input_repr()}")
    return JobError("\n\n".join(filter(None, [*parts, "\n".join(hints).strip()])), run, culprit)
