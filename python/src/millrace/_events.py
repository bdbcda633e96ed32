"""Reads the binary's events and its log while the caller reads the result."""

from __future__ import annotations

import json
import os
import re
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import IO, Any

from . import _progress
from ._errors import sanitize
from ._options import note_text, with_option_names

_LOG_LINES = 40  # kept for the error of a binary that has crashed
_ROUTINE_WARNINGS = ("state_lost", "reused_process")  # the warnings that quiet=True hides
_SUBMIT_SECONDS = 10  # a cluster that takes longer to accept a job is probably unreachable
_END_SECONDS = 2  # for reading the last events of a binary that has stopped


class EventReader:
    """Shows the events of one job, and collects its outcome."""

    def __init__(self, quiet: bool, trusted: bool, advice: str) -> None:
        self.summary: dict[str, Any] | None = None
        self.hints: list[str] = []  # advice to append to the error if the job fails
        self.log: deque[str] = deque(maxlen=_LOG_LINES)
        self._quiet, self._trusted = quiet, trusted
        self._resume_advice = advice  # how the caller continues the job
        self._ended = threading.Event()
        self._submitted = threading.Event()  # the job exists, or the binary has ended
        self._job_id = ""
        self._failed = False
        self._last_wait_reason = ""
        self._warnings: set[str] = set()  # the texts that were shown
        self._note_lines: set[str] = set()  # a stream on a cluster repeats its notes in its programs' output
        self.hidden_note_kinds: set[str] = set()  # the kinds of notes that don't apply to the caller
        self._progress = _progress.create_display(quiet)
        self._threads: list[threading.Thread] = []

    def pipe_to(self, read: Callable[[IO[bytes]], None]) -> IO[bytes]:
        """Returns a pipe, which a new thread reads with the given method."""
        reader, writer = os.pipe()
        thread = threading.Thread(target=read, args=[os.fdopen(reader, "rb")], name="millrace", daemon=True)
        thread.start()
        self._threads.append(thread)
        return os.fdopen(writer, "wb", 0)

    def join(self) -> None:
        """Waits for the last event, after the binary has ended."""
        for thread in self._threads:
            thread.join()

    def await_submission(self) -> None:
        """Waits until the job can be cancelled. A binary that is stopped earlier may leave it running."""
        self._submitted.wait(_SUBMIT_SECONDS)

    def take_resume_advice(self) -> str:
        """Returns advice on resuming the job, or "" if it can't be resumed or this was called before."""
        advice, self._resume_advice = self._resume_advice, ""
        can_continue = self.summary is None or self.summary.get("job", {}).get("retriable")
        return f"to keep the finished work and do the rest, {advice}" if advice and can_continue else ""

    def report_stop(self, is_on_cluster: bool) -> None:
        """Says how to continue a job that the caller has stopped. `quiet=True` hides that after a `break`."""
        if not (self._ended.wait(_END_SECONDS) and self.summary):
            if is_on_cluster and self._job_id:  # the binary was killed, probably while it tried to cancel
                self.print_note(
                    f"job {self._job_id} could not be cancelled, and may still be running on the cluster: "
                    f"stop it with millrace cancel {self._job_id}"
                )
            return
        job = self.summary.get("job", {})
        bad = int(job.get("stats", {}).get("counters", {}).get("records_skipped", 0))
        if job.get("follows") and bad:  # a short stream may end before it reports its bad records
            self.print_note(
                f"the stream has sent bad records to the dead letters: {bad:,}; max_bad=0 fails at the first"
            )
        if advice := self.take_resume_advice():
            self.print_note(f"the job was stopped; {advice}", hint=sys.exc_info()[0] in (None, GeneratorExit))

    def print_note(self, text: str, hint: bool = False) -> None:
        """Prints a message. `quiet=True` hides a hint."""
        if not (hint and self._quiet):
            self._progress.print(f"millrace: {sanitize(text)}")

    def read_log(self, pipe: IO[bytes]) -> None:
        """Shows the log's warnings. The other lines of standard error repeat the events."""
        with pipe:
            for line in pipe:
                self.log.append(line.decode(errors="replace"))
                if line.startswith(b"time="):
                    self._progress.print(sanitize(self.log[-1].rstrip()))

    def read_events(self, dead_letters: IO[bytes], pipe: IO[bytes]) -> None:
        """Reads up to the last event. A function's own child may keep the pipe open beyond that."""
        with pipe, dead_letters:
            while self.summary is None and (line := pipe.readline()).endswith(b"\n"):
                if "dead_letter" in (event := json.loads(line)):
                    dead_letters.write(line)
                self._handle(event)
        self._progress.close()
        self._submitted.set()
        self._ended.set()

    def _warn(self, note: dict[str, Any]) -> None:
        if note["text"] not in self._warnings:
            self._warnings.add(note["text"])
            self.print_note(note_text(note))

    def _handle(self, event: dict[str, Any]) -> None:
        match event:
            case {"progress": job}:
                self._job_id = job["id"]
                self._submitted.set()
                self._failed = job["state"] == "JOB_STATE_FAILED"
                self._progress.update(*_progress.describe(job.get("stats", {})))
                if job.get("follows"):
                    for note in job.get("notes", []):
                        self._note_lines.update(f"{note['text']}\n".splitlines(keepends=True))
                if job.get("follows") and not self._failed:  # the events have warnings only at a job's end
                    for note in job.get("notes", []):
                        if note["severity"] == "SEVERITY_WARNING":
                            self._warn(note)
            case {"activity": {"kind": "ACTIVITY_KIND_UPLOADING", "bytes_done": done, "bytes_total": total}}:
                self._progress.update(int(done) / max(int(total), 1), f"uploading {int(total) / 1e6:,.1f} MB")
            case {"waiting": {"reasons": [reason, *_]}}:
                earlier, self._last_wait_reason = self._last_wait_reason, re.sub(r"\d[\d.hms]*", "", reason)
                if self._last_wait_reason != earlier:  # more than a time or a count has changed
                    self.print_note(f"the job waits: {with_option_names(reason)}", hint=True)
            case {"note": {"kind": "retry" | "retry_run" | "retry_in_full" | "retry_with_limit"}}:
                pass  # `millrace retry` has neither the caller's items nor a way to return results
            case {"note": note} if note["kind"] in self.hidden_note_kinds or note["text"] in self._warnings:
                pass
            case {"note": note} if self._failed and note["severity"] != "SEVERITY_NOTICE":
                self.hints.append(note_text(note))
            case {"note": note}:
                is_hint = note["severity"] not in ("SEVERITY_NOTICE", "SEVERITY_WARNING")
                is_routine = note["kind"] in _ROUTINE_WARNINGS and note["severity"] == "SEVERITY_WARNING"
                self.print_note(note_text(note), hint=is_hint or is_routine)
            case {"program_output": {"text": text}}:
                lines = text.splitlines(keepends=True)
                if text := "".join(line for line in lines if line not in self._note_lines):
                    self._progress.print(text if self._trusted else sanitize(text))
            case {"end": summary}:
                self.summary = summary
