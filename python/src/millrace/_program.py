"""Finds the millrace binary, and runs it so that it never outlives the caller."""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._feed import Feeder

_STOP_SECONDS = 20  # the binary is killed if it takes longer to stop
_COPIED_BYTES = 1 << 20  # `snapshot_file` maps a larger file, which costs a descriptor

# The guard is a shell that stops the binary and removes the folder when the caller closes the job or dies.
# - Its standard input is the lifeline, a pipe from the caller. The first line is the binary's process ID, and
#   the second is empty unless the binary has already exited. If the caller dies, the pipe closes.
# - Descriptor 1 is the read end of the binary's output, so reading it to the end waits for the binary.
# - Descriptor 2 holds the lock on the folder.
# The folder is the guard's working directory, so the guard can find it even after `move_folder`.
_GUARD = """
trap '' HUP INT TERM
read -r pid; read -r ended
if [ "$pid" ] && [ ! "$ended" ]; then kill "$pid"; command -p cat <&1 >/dev/null; fi
command -p rm -rf -- "$1" "$(command -p env pwd -P)"
"""


def find() -> str:
    """Returns the binary: MILLRACE_PROGRAM, the one installed with this package, or the one in PATH."""
    if named := os.environ.get("MILLRACE_PROGRAM"):
        if found := shutil.which(named):
            return found
        raise FileNotFoundError(f"MILLRACE_PROGRAM is {named!r}, which is not a program: fix or unset it")
    for folder in _script_folders():
        if found := shutil.which("millrace", path=folder):
            return found
    raise FileNotFoundError("the millrace binary is missing: reinstall pymillrace, or set MILLRACE_PROGRAM")


def _script_folders() -> Iterator[str]:
    packages = Path(__file__).parent.parent
    if packages.name in ("site-packages", "dist-packages"):  # PREFIX/lib/python3.x/site-packages
        yield str(packages.parent.parent.parent / "bin")
    yield str(packages / "bin")  # pip install --target
    yield os.path.dirname(sys.executable)
    yield os.environ.get("PATH", os.defpath)


_lifelines: set[int] = set()


def _forget_lifelines() -> None:
    """Keeps a forked child from prolonging its parent's jobs."""
    while _lifelines:
        os.close(_lifelines.pop())


os.register_at_fork(after_in_child=_forget_lifelines)


def _remove_if_abandoned(folder: Path, owner: int) -> bool:
    """Removes a folder whose guard has died, as in a power cut. It reports whether the name is free."""
    try:
        if folder.lstat().st_uid != owner:
            raise PermissionError(f"{folder} belongs to another user: set TMPDIR to a folder of your own")
        lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except FileNotFoundError:
        return True
    try:
        with contextlib.suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(lock), folder.lstat()):
                shutil.rmtree(folder)
    finally:
        os.close(lock)
    return not folder.exists()


def snapshot_file(path: Path) -> bytes | mmap.mmap:
    """Returns the content of a file that will be removed. A large file is mapped into memory."""
    with path.open("rb") as file:
        if path.stat().st_size <= _COPIED_BYTES:
            return file.read()
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


class Process:
    """One run of the binary, with a private folder. Both end at `close`, or when the caller dies."""

    def __init__(self) -> None:
        self._program, self._owner = find(), os.getpid()
        self.on_stop: Callable[[], None] = lambda: None  # `close` calls it last
        self._child: subprocess.Popen[bytes] | None = None
        self.feeder: Feeder | None = None  # provides the standard input, if it is set before `start`
        self.folder = Path(tempfile.mkdtemp(prefix="millrace-")).resolve()

        reader, writer = os.pipe()
        self.output, self._writer = os.fdopen(reader, "rb"), os.fdopen(writer, "wb", 0)
        guarded, self._lifeline = os.pipe()
        _lifelines.add(self._lifeline)

        lock = os.open(self.folder, os.O_RDONLY)
        fcntl.flock(lock, fcntl.LOCK_EX)
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, "millrace-guard", self.folder],
            stdin=guarded,
            stdout=self.output,
            stderr=lock,
            cwd=self.folder,
            start_new_session=True,
        )
        os.close(guarded)
        os.close(lock)

    def move_folder(self, to: Path) -> None:
        """Renames the folder, and leaves a link. It waits if a job that has this name is still stopping."""
        deadline = time.monotonic() + _STOP_SECONDS
        while not _remove_if_abandoned(to, self.folder.stat().st_uid):
            if time.monotonic() > deadline:
                raise FileExistsError(f"another process runs this job in {to}: wait, or use another key=")
            time.sleep(0.05)
        self.folder.rename(to)
        self.folder.symlink_to(to)

    def start(self, arguments: list[str], events: int, log: int) -> None:
        """Starts the binary, which writes its events and its standard error to the given descriptors."""
        feeder = self.feeder
        with self._writer:
            self._child = subprocess.Popen(
                [self._program, arguments[0], f"--events=/dev/fd/{events}", *arguments[1:]],
                stdin=feeder.job_side.fileno() if feeder else subprocess.DEVNULL,
                stdout=self._writer,
                stderr=log,
                pass_fds=[events, feeder.caller_side.fileno()] if feeder else [events],
                start_new_session=True,  # the caller decides what Ctrl-C means
            )
            os.write(self._lifeline, b"%d\n" % self._child.pid)

    def wait(self) -> int:
        """Discards the rest of the output, and returns the exit status."""
        assert self._child
        while not self.output.closed and self.output.read(1 << 16):
            pass
        return self._child.wait()

    def interrupt(self) -> None:
        """Tells the binary to stop."""
        assert self._child
        if self.feeder:
            self.feeder.stop()
        self._child.terminate()

    def close(self) -> None:
        """Stops the binary, and removes the folder. In a forked child, it does nothing."""
        if os.getpid() != self._owner:
            return
        if self.feeder:
            self.feeder.stop()
        self._writer.close()
        has_ended = self._child and self._child.poll() is not None
        with contextlib.suppress(BrokenPipeError):
            os.write(self._lifeline, b"ended\n" if has_ended else b"\n\n")
        _lifelines.discard(self._lifeline)
        os.close(self._lifeline)
        if self._child:
            try:
                self._child.wait(_STOP_SECONDS)
            except subprocess.TimeoutExpired:
                self._child.kill()
                self._child.wait()
        self._guard.wait()
        self.output.close()
        self.on_stop()
