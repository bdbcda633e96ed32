"""Runs a stream in the background, and rejects methods that need the complete input."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar, cast

from ._errors import JobError, Run

if TYPE_CHECKING:
    from ._job import Job
    from ._pipeline import Pipeline

F = TypeVar("F", bound=Callable[..., Any])

# The advice of `needs_end`.
USE_TAKE = "use take(n), or leave a loop with break"
USE_LOOP = "use take(n), a loop, for_each_batch or write"
USE_WINDOW = (
    "aggregate each window, as in "
    "sql(\"SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, count(*) FROM input GROUP BY ALL\")"
)
USE_STATE = "rank the rows of a window with sql, or keep state with group_by(key).map_with_state"


def refuse_stream(pipeline: Pipeline, verb: str, advice: str) -> None:
    """Raises an error if a pipeline is a stream."""
    if pipeline.is_stream:
        raise TypeError(
            f"{verb} needs the end of the input, but follow=True never ends: {advice}; "
            "or leave out follow=True to read the input as it is now"
        )


def refuse_stream_items(items: object, verb: str, advice: str) -> None:
    """Raises an error if `items` is a stream, because `verb` would try to read all of it."""
    if pipeline := getattr(items, "__dict__", {}).get("_pipeline"):
        refuse_stream(pipeline, verb, advice)


def needs_end(advice: str) -> Callable[[F], F]:
    """Marks a Dataset method that needs the complete input. On a stream, it raises an error with `advice`."""

    def decorate(method: F) -> F:
        @functools.wraps(method)
        def refusing(self: Any, /, *args: Any, **named: Any) -> Any:
            refuse_stream(self._pipeline, method.__name__, advice)
            return method(self, *args, **named)

        return cast(F, refusing)

    return decorate


class RunningStream:
    """A stream that was started with `wait=False`. It runs until you call `stop` or the script exits.

    If you use it as a context manager, `stop` is called at the end of the `with` block. If the stream
    fails, the error is printed immediately, and is also raised by `wait` and `stop`.
    """

    def __init__(self, started: contextlib.AbstractContextManager[Job]) -> None:
        self._closing = contextlib.ExitStack()
        self._job = self._closing.enter_context(started)
        self._outcome: Run | BaseException | None = None
        self._ended = threading.Event()
        self._owner = os.getpid()
        atexit.register(self._warn_at_exit)
        # The thread keeps the job alive, also if the caller drops this object.
        threading.Thread(target=self._watch, name="millrace", daemon=True).start()

    def __repr__(self) -> str:
        return f"<RunningStream: {'ended' if self._ended.is_set() else 'running'}>"

    def __enter__(self) -> RunningStream:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _warn_at_exit(self) -> None:
        if os.getpid() == self._owner:
            print("millrace: a stream with wait=False ends with the script: call its wait()", file=sys.stderr)

    def _watch(self) -> None:
        try:
            self._outcome = self._job.wait()
        except BaseException as error:  # a stream's iterator may raise anything
            self._outcome = error
            if not self._job.is_stopping:
                reason = error if isinstance(error, JobError) else repr(error)
                print(f"millrace: the stream has failed: {reason}", file=sys.stderr)
        finally:
            atexit.unregister(self._warn_at_exit)
            self._closing.close()
            self._ended.set()

    def wait(self, timeout: float | None = None) -> Run | None:
        """Waits for the stream to end, and returns its statistics, or None if `timeout` seconds pass first.

        Raises:
            JobError: The stream failed or was rejected.
        """
        if not self._ended.wait(timeout):
            return None
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        return self._outcome

    def stop(self) -> Run:
        """Stops the stream as Ctrl-C would, and returns its statistics. Run the script again to resume it.

        The stream first commits what it has processed to its output. On a cluster, the next run may still
        repeat up to 40 seconds' worth of function calls, to rebuild its groups or because it has no output.
        A stream over an iterable has no next run, so it loses its open windows and the records that it hasn't
        processed yet. To write them all, let the iterable end, and call `wait`.
        """
        self._job.interrupt()
        return cast(Run, self.wait())
