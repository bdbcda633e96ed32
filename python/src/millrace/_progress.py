"""Shows a job's progress: as one line on a terminal, and as plain HTML in a notebook."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from typing import Any

from ._errors import sanitize

_DELAY_SECONDS = 0.5  # a shorter job shows no bar
_BAR_WIDTH = 20


def describe(stats: dict[str, Any]) -> tuple[float | None, str]:
    """Returns the finished fraction of a job, if it is known, and a summary of its progress.

    >>> describe({"items": {"unit": "file", "done": "500", "total": "2000"}, "elapsed": "61.2s"})
    (0.25, '500 of 2,000 files, 1:01')
    """
    items = stats.get("items", {})
    done, total = int(items.get("done", 0)), int(items.get("total", 0))
    text = f"{done:,} of {total:,}" if total else f"{done:,}"
    text += f" {items.get('unit') or 'record'}s"
    if bad := int(stats.get("counters", {}).get("records_skipped", 0)):
        text += f", {bad:,} bad"
    if not total:
        done, total = int(stats.get("positions_done", 0)), int(stats.get("positions_total", 0))
    minutes, seconds = divmod(int(float(stats.get("elapsed", "0").removesuffix("s"))), 60)
    return min(done / total, 1) if total else None, f"{text}, {minutes}:{seconds:02}"


class Progress:
    """Prints a job's messages to sys.stderr. Its subclasses also draw a bar."""

    def __init__(self) -> None:
        self._due = time.monotonic() + _DELAY_SECONDS

    def print(self, text: str) -> None:
        """Prints whole lines."""
        _write(text.removesuffix("\n") + "\n")

    def update(self, fraction: float | None, text: str) -> None:
        """Draws the bar, unless the job has only just started."""
        if time.monotonic() >= self._due:
            self._draw(fraction, sanitize(text))

    def close(self) -> None:
        """Ends the bar."""

    def _draw(self, fraction: float | None, text: str) -> None:
        pass


def _write(text: str) -> None:
    with contextlib.suppress(OSError, ValueError, AttributeError):  # sys.stderr is closed, or None
        sys.stderr.write(text)
        sys.stderr.flush()


class _TerminalProgress(Progress):
    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.RLock()
        self._visible = False

    def print(self, text: str) -> None:
        with self._lock:
            self.close()
            super().print(text)

    def close(self) -> None:
        if self._visible:
            self._visible = False
            _write("\r\x1b[K")

    def _draw(self, fraction: float | None, text: str) -> None:
        if fraction is not None:
            text = f"[{'=' * int(fraction * _BAR_WIDTH):{_BAR_WIDTH}}] {fraction:4.0%} {text}"
        with self._lock, contextlib.suppress(OSError, ValueError):
            width = os.get_terminal_size(sys.stderr.fileno()).columns or 80
            self._visible = True
            _write(f"\r{text[: width - 3]}  \x1b[K")


class _NotebookProgress(Progress):
    def __init__(self) -> None:
        super().__init__()
        # The caller's thread makes the empty display, which therefore belongs to the running cell.
        self._display = sys.modules["IPython.display"].display({"text/plain": ""}, raw=True, display_id=True)

    def _draw(self, fraction: float | None, text: str) -> None:
        from html import escape

        bar = "" if fraction is None else f'<progress value="{fraction:.3f}"></progress> '
        self._display.update({"text/plain": text, "text/html": bar + escape(text)}, raw=True)


def create_display(quiet: bool) -> Progress:
    """Returns the display that suits the caller."""
    if quiet:
        return Progress()
    if "IPython.display" in sys.modules and hasattr(sys.modules["IPython"].get_ipython(), "kernel"):
        return _NotebookProgress()
    is_terminal = getattr(sys.stderr, "isatty", bool)() and os.environ.get("TERM") != "dumb"
    return _TerminalProgress() if is_terminal else Progress()
