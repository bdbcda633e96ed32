"""Handles buffers that a function would write to. Each process gets a copy, so such writes would be lost."""

from __future__ import annotations

import io
import mmap
import sys
from typing import Any

LOST_WRITES_WARNING = (
    "is an empty buffer, but each process gets a copy, so all writes to it are lost. "
    "Return the values, or create the buffer in the function."
)


def is_empty_buffer(value: Any) -> bool:
    """Reports whether a value is an empty `StringIO` or `BytesIO`."""
    return type(value) in (io.StringIO, io.BytesIO) and not value.getvalue()


def reduce_to_read_only(array: Any) -> tuple[Any, ...]:
    """Pickles an array so that a write to the copy raises an error. Workers may lack this package."""
    return eval, ("array.setflags(write=False) or array", {"array": array.copy(order="K")})


def is_shared_array(value: Any) -> bool:
    """Reports whether a value is an array whose memory other processes can share, such as a memmap."""
    if not issubclass(type(value), getattr(sys.modules.get("numpy"), "ndarray", ())):
        return False
    while getattr(value, "mode", "") != "c":  # a memmap that copies on write
        owner = value.obj if type(value) is memoryview else getattr(value, "base", None)
        if owner is None:  # the arrays of multiprocessing have a wrapper
            return isinstance(value, mmap.mmap) or hasattr(value, "_wrapper")
        value = owner
    return False
