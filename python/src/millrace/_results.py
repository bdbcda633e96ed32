"""Converts a job's Arrow stream to Python values, using the binary's conversion for function arguments."""

from __future__ import annotations

import json
import select
import subprocess
import sys
from collections.abc import Callable, Generator
from typing import IO, Any

from ._errors import JobError, sanitize
from ._frames import import_optional
from ._program import find

_PACKAGES = {"numpy": "numpy", "pandas": "pandas", "polars": "polars", "arrow": "pyarrow"}


def check_format(format: str, purpose: str) -> None:
    """Raises an error if a batch format is unknown, or if the package that it needs is missing."""
    if format not in _PACKAGES:
        raise ValueError(f"the format must be one of {', '.join(_PACKAGES)}, not {format!r}")
    import_optional(_PACKAGES[format], purpose)


def is_empty(pipe: IO[bytes]) -> bool:
    """Waits until a pipe has data or is closed, and reports whether it was closed without data."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    [(_, events)] = poll.poll()
    return not events & select.POLLIN


def read_batches(
    stream: IO[bytes], format: str, size: int = 0, drop_last: bool = False, wait: Callable[[], object] = int
) -> Generator[Any, None, None]:
    """Yields batches of `size` records, or one of all. In the format "records", a batch is a list of dicts.

    `wait` is called at the stream's end. A failed job's error is more useful than one about a broken stream.
    """
    from ._arguments import receive

    command = [find(), "pickle", json.dumps({"format": format, "size": size, "dropLast": bool(drop_last)})]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=stream, stdout=pipe, stderr=pipe, start_new_session=True) as program:
        assert program.stdout and program.stderr
        try:
            while True:
                batch, notes = receive(program.stdout)()
                for text in notes:
                    print(f"millrace: {sanitize(text)}", file=sys.stderr)
                yield batch
        except EOFError:
            error, status = program.stderr.read().decode(errors="replace"), program.wait()
        finally:
            program.kill()
    wait()
    if status:
        raise JobError(f"the result can't be read: {error or f'its conversion ended with status {status}'}")


def read_all(file: IO[bytes], format: str) -> Any:
    """Returns the records of a file as one batch."""
    [batch] = read_batches(file, format)
    return batch
