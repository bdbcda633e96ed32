"""Recognizes buffers that a function would write to. Each process gets a copy, so such writes are lost."""

from __future__ import annotations

import io
import mmap
import sys
from typing import Any

LOST_WRITES_WARNING = (
    "is a writable memmap, shared memory or an empty buffer, but each process gets a copy, so all writes to "
    "it are lost. Return the values, or open its file in the function. If it is only read, pass a copy."
)


def is_write_buffer(value: Any) -> bool:
    """Reports whether a value is an empty buffer or a shared array."""
    if type(value) in (io.StringIO, io.BytesIO):
        return not value.getvalue()
    return is_shared_array(value)


def is_shared_array(value: Any) -> bool:
    """Reports whether a value is an array through which other processes see writes."""
    kind = type(value)
    if not (issubclass(kind, getattr(sys.modules.get("numpy"), "ndarray", ())) and value.flags.writeable):
        return False
    while getattr(value, "mode", "") != "c":  # a memmap that copies on write
        owner = value.obj if type(value) is memoryview else getattr(value, "base", None)
        if owner is None:  # the arrays of multiprocessing have a wrapper
            return isinstance(value, mmap.mmap) or hasattr(value, "_wrapper")
        value = owner
    return False
