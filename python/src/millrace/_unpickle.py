"""Unpickles what workers send. A pickle can run any code, so an untrusted one passes an allow-list.

The list has plain values, numpy arrays, and the caller's own dataclasses, named tuples and enums. It
doesn't limit the time or the memory that a pickle takes.
"""

from __future__ import annotations

import enum
import functools
import io
import math
import pickle
import re
import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from . import (
    _arguments,  # noqa: F401 (the arguments of failed calls name it)
    _codec,
)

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
    """Returns the value of one pickle, as `Reader.loads` does."""
    return Reader(trusted, shared).loads(data)


class Reader:
    """Reads the pickles of one job. A persistent ID names a value in `shared` or a constructor."""

    def __init__(self, trusted: bool, shared: Sequence[object]) -> None:
        self.trusted = trusted
        self.find_shared = _codec.Codec(shared).find
        self.is_record_class: Callable[[Any], bool] = functools.lru_cache(256)(_is_record_class)
        self.find_constructor = functools.lru_cache(256)(self._new_constructor)
        base = pickle.Unpickler if trusted else _BuiltinsUnpickler
        self._fast_unpickler = type("Unpickler", (base,), {"persistent_load": self._persistent_load})

    def loads(self, data: bytes) -> Any:
        """Returns the value of a pickle.

        Raises:
            pickle.UnpicklingError: The pickle isn't trusted, and has a value outside the allow-list.
        """
        if self.trusted:
            return _codec.load(data, self._fast_unpickler)
        try:
            return self._fast_unpickler(io.BytesIO(data)).load()
        except _NeedsAllowList:
            pass
        return _AllowListUnpickler(data, self).load()

    def _persistent_load(self, label: Any) -> object:
        if type(label) is bytes:
            return self.find_constructor(label)
        if not self.trusted:
            raise _NeedsAllowList
        return self.find_shared(label)

    def _new_constructor(self, label: bytes) -> _Constructor:
        if label == _codec.ARRAY_LABEL:
            return _Constructor(_array_constructor())
        kind = self.loads(label)
        if not self.trusted and (isinstance(kind, enum.EnumMeta) or not _is_record_class(kind)):
            _refuse(f"a constructor for {getattr(kind, '__name__', 'a value')}")
        return _Constructor(functools.partial(kind.__new__, kind))


def _refuse(what: str) -> NoReturn:
    raise pickle.UnpicklingError(
        f"a worker sent {what:.200}, and unpickling that could run code here: "
        "return plain values or numpy arrays, or pass trust=True to connect or ssh"
    )


class _Constructor:
    """A function that a pickle can call, but can't change with BUILD."""

    __slots__ = ("__call__",)

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__call__ = function

    def __setstate__(self, _: object) -> NoReturn:
        _refuse("attributes for a constructor")


class _NeedsAllowList(Exception):
    """A pickle names a class or a function."""


class _BuiltinsUnpickler(pickle.Unpickler):
    """Quickly reads pickles that have only built-in values and calls of a _Constructor.

    It can't check BUILD, so a pickle must not get hold of anything that BUILD could damage. Built-in values
    have no attributes to set, and setting those of a record is allowed. numpy accepts an array's state only
    with a dtype object, which nothing here returns.
    """

    def find_class(self, module: str, name: str) -> NoReturn:
        raise _NeedsAllowList


class _AllowListUnpickler(pickle._Unpickler):
    """Applies the allow-list. Only this slower unpickler can check BUILD, which changes any object."""

    stack: list[Any]

    def __init__(self, data: bytes, reader: Reader) -> None:
        super().__init__(io.BytesIO(data))
        self.reader = reader

    def persistent_load(self, label: Any) -> object:
        if type(label) is bytes:
            return self.reader.find_constructor(label)
        if not self.reader.is_record_class(value := self.reader.find_shared(label)):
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
        elif isinstance(target, enum.Enum) or not (
            self.reader.is_record_class(kind) or kind.__module__ == "uuid"
        ):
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


def _array_constructor() -> Callable[..., Any]:
    find_dtype = functools.lru_cache(64)(_safe_dtype)
    return lambda code, shape, data: _safe_array(data, find_dtype(code), shape, "C")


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
