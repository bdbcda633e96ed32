"""The names that a function can use. In a worker's process, the engine replaces this module."""

from __future__ import annotations

import os
from typing import Any


class BadRecord(Exception):
    """Raise this in a function to mark its input as bad. The call is not retried."""


def cpus() -> int:
    """Returns the number of threads that the calling function may use.

    Outside a job, it returns the number of cores on the machine.

    Examples:
        >>> import millrace as mill
        >>> list(mill.map(lambda _: mill.cpus(), [0], cpus=1))
        [1]
    """
    return int(os.environ.get("MILLRACE_CPUS") or os.cpu_count() or 1)


def table(name: str) -> list[Any]:
    """Returns the records of one of the job's tables, such as a lookup table passed in `tables=`.

    Call this from inside a function that the job runs. Every call returns the same list object.

    Raises:
        LookupError: The job has no such table, or the function runs outside a job.
    """
    raise LookupError(f"the table {name!r} exists only while a job calls the function")
