"""Unpickles what workers send. A pickle can run any code, so an untrusted one passes an allow-list.

The list has plain values, numpy arrays, and the caller's own dataclasses, named tuples and enums. It
doesn't limit the time or the memory that a pickle takes.
"""

from __future__ import annotations

import enum
import io
import math
import pickle
import re
import sys
from collections.abc import Sequence
from typing import Any, NoReturn

from . import _arguments  # noqa: F401 (the arguments of failed calls name it)
from ._codec import find

_LIFECYCLE_METHODS = {"__new__", "__init__", "__post_init__", "__setstate__", "__setattr__", "__del__"}
_PATHS = {"Path", "PosixPath", "PurePosixPath", "PureWindowsPath"}
_ALLOWED = {
    "_millrace_arguments": {"File", "array", "other_array", "timestamp", "zone"},
    "builtins": {
        "bytearray",
        "complex",
        "dict",
        "float",
        "frozenset",
        "int",
        "list",
        "range",
        "set",
        "tuple",
    },
    "collections": {"Counter", "OrderedDict", "defaultdict", "deque"},
    "datetime": {"date", "datetime", "datetime.astimezone", "time", "timedelta", "timezone", "timezone.utc"},
    "decimal": {"Decimal"},
    "fractions": {"Fraction"},
    "json": {"loads"},
    "pathlib": _PATHS,
    "pathlib._local": _PATHS,
    "uuid": {"UUID"},
    "zoneinfo": {"ZoneInfo"},
}


def loads(data: bytes, trusted: bool, shared: Sequence[object] = ()) -> Any:
    """Returns the value of a pickle, whose persistent IDs are labels in `shared`.

    Raises:
        pickle.UnpicklingError: The pickle isn't trusted, and has a value outside the allow-list.
    """
    if trusted and not shared:  # making an Unpickler costs more than reading a small value
        return pickle.loads(data)
    if trusted:
        unpickler = _TrustedUnpickler(io.BytesIO(data))
        unpickler.shared = shared
        return unpickler.load()
    try:
        return _BuiltinsUnpickler(io.BytesIO(data)).load()
    except _NeedsAllowList:
        pass
    return _AllowListUnpickler(data, shared).load()


def _refuse(what: str) -> NoReturn:
    raise pickle.UnpicklingError(
        f"a worker sent {what:.200}, and unpickling that could run code here: "
        "return plain values or numpy arrays, or pass trust=True to connect or ssh"
    )


class _TrustedUnpickler(pickle.Unpickler):
    shared: Sequence[object]

    def persistent_load(self, label: Any) -> object:
        return find(self.shared, label)


class _NeedsAllowList(Exception):
    """A pickle names a class or a function."""


class _BuiltinsUnpickler(pickle.Unpickler):
    """Reads pickles of built-in values quickly."""

    def find_class(self, module: str, name: str) -> NoReturn:
        raise _NeedsAllowList

    def persistent_load(self, label: Any) -> NoReturn:
        raise _NeedsAllowList


class _AllowListUnpickler(pickle._Unpickler):
    """Applies the allow-list. Only this slower unpickler can check BUILD, which changes any object."""

    stack: list[Any]

    def __init__(self, data: bytes, shared: Sequence[object]) -> None:
        super().__init__(io.BytesIO(data))
        self.shared = shared

    def persistent_load(self, label: Any) -> object:
        if not _is_record_class(value := find(self.shared, label)):
            _refuse(getattr(value, "__name__", "a function"))
        return value

    def find_class(self, module: str, name: str) -> Any:
        if name in _ALLOWED.get(module, ()):
            return super().find_class(module, name)
        package = module.partition(".")[0]
        if (package, name) in _SUBSTITUTES:
            return _SUBSTITUTES[package, name]
        from ._modules import is_user_module

        found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
        if _is_record_class(found) and is_user_module(found.__module__.partition(".")[0]):
            return found
        _refuse("a class or a function" if package == "cloudpickle" else repr(f"{module}.{name}"))

    def build(self) -> None:
        """Sets the state of an object."""
        target, state = self.stack[-2:]
        kind, numpy = type(target), sys.modules.get("numpy")
        if numpy and isinstance(target, numpy.dtype):
            self.stack[-1] = _dtype_state(target, state)
        elif numpy and kind is numpy.ndarray:
            _check_array_state(target, state)
        elif isinstance(target, enum.Enum) or not (_is_record_class(kind) or kind.__module__ == "uuid"):
            _refuse(f"attributes for a {kind.__name__}")
        pickle._Unpickler.dispatch[pickle.BUILD[0]](self)  # type: ignore[arg-type]

    dispatch = pickle._Unpickler.dispatch | {pickle.BUILD[0]: build}  # type: ignore[assignment]


def _is_record_class(value: object) -> bool:
    """Reports whether a value is a class that only holds data. A pickle may call it with any arguments."""
    if not isinstance(value, type) or any("__call__" in vars(base) for base in value.__mro__):
        return False
    if isinstance(value, enum.EnumMeta) and len(value):  # a call only finds a member
        return True
    hooks = (getattr(value, name, None) for name in _LIFECYCLE_METHODS)
    is_record = issubclass(value, tuple) or "__dataclass_fields__" in vars(value)
    return is_record and not any(map(_is_handwritten, hooks))


def _is_handwritten(method: Any) -> bool:
    """Reports whether a method is Python code that neither `dataclass` nor `namedtuple` has made."""
    if not hasattr(method, "__code__") or method.__module__ == "dataclasses":
        return False
    return bool(method.__name__ == "__post_init__" or method.__code__.co_filename != "<string>")


def _safe_getattr(owner: Any, name: str) -> Any:
    if isinstance(owner, enum.EnumMeta):
        return owner[name]
    if name == "_unpickle" and owner.__module__ == "zoneinfo":
        return owner._unpickle
    _refuse(f"the attribute {name!r}")


# numpy trusts the sizes and flags in a pickle, so a forged one could use any bytes as pointers.


def _safe_dtype(code: str, *_: object) -> Any:
    import numpy

    if not re.fullmatch(r"[<>|]?[biufcSUMmO]\d+(\[\w+\])?", code):
        _refuse(f"an array of the type {code!r}")
    return numpy.dtype(code, False, True)


def _dtype_state(dtype: Any, state: Any) -> Any:
    """Returns a state that takes only the byte order and the unit of time from the given one."""
    code = state[1] + dtype.__reduce__()[1][0]
    if dtype.kind in "Mm":
        unit, count = state[8][1][:2]
        code += f"[{count}{unit.decode()}]"
    return _safe_dtype(code).__reduce__()[2]


def _check_array_state(array: Any, state: Any) -> None:
    _, shape, dtype, _, items = state
    has_shape = type(shape) is tuple and all(type(size) is int for size in shape)
    is_complete = has_shape and (not dtype.hasobject or len(items) == math.prod(shape))
    if array.size or not is_complete:
        _refuse("a malformed array")


def _empty_array(*_: object) -> Any:
    import numpy

    return numpy.empty(0)


def _safe_array(data: bytes, dtype: Any, shape: Any, order: Any, axes: Any = None) -> Any:
    import numpy

    if type(data) not in (bytes, bytearray):
        _refuse("a malformed array")
    items = numpy.frombuffer(data, dtype)  # it refuses objects
    return items.reshape(shape, order=order) if axes is None else items.reshape(shape).transpose(axes)


def _safe_scalar(dtype: Any, data: bytes) -> Any:
    return _safe_array(data, dtype, (), "C")[()] if dtype.itemsize else dtype.type()


_SUBSTITUTES = {
    ("builtins", "getattr"): _safe_getattr,
    ("numpy", "dtype"): _safe_dtype,
    ("numpy", "ndarray"): None,  # an argument of _reconstruct
    ("numpy", "_reconstruct"): _empty_array,
    ("numpy", "_frombuffer"): _safe_array,
    ("numpy", "scalar"): _safe_scalar,
}
