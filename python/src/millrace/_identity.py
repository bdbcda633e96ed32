"""Hashes a function with all that it captures, so that a later run can tell whether it has changed.

Hashing the pickle wouldn't work, because it contains random class IDs, the names of notebook cells, and sets
whose order depends on PYTHONHASHSEED. The hash omits these, and also ignores comments and line numbers.

Some of this package's own code can be part of a hash: the nested functions that are pickled by value, the
names of the globals that they use, and the classes and attributes of a captured Dataset. Changing any of
these, even by renaming a local variable, changes the identity of existing jobs.
"""

from __future__ import annotations

import functools
import hashlib
import marshal
import pickle
from collections import ChainMap
from collections.abc import Sequence
from itertools import chain
from types import CodeType, FunctionType
from typing import Any, TypeVar

from ._pack import PROTOCOL, Pickler, captured_variables

_PRIMITIVE_TYPES = {type(None), type(...), bool, int, float, complex, str, bytes}
_MARSHAL_VERSION = 2  # the output of later versions depends on object identity
_TABLE_SIZE = 100  # a table has at least this many rows, and at most this many columns
_CODE_ATTRIBUTES = (
    *("co_code", "co_consts", "co_names", "co_varnames", "co_freevars", "co_cellvars", "co_exceptiontable"),
    *("co_argcount", "co_posonlyargcount", "co_kwonlyargcount", "co_flags"),
)
# These attributes of classes follow from the others, and hold caches, line numbers or addresses.
_DERIVED_ATTRIBUTES = {
    *("__slotnames__", "__firstlineno__", "__static_attributes__", "_abc_impl", "__signature__"),
    *("__pydantic_core_schema__", "__pydantic_validator__", "__pydantic_serializer__"),
    *("__pydantic_parent_namespace__", "__pydantic_decorators__", "__pydantic_setattr_handlers__"),
}
# These attributes of objects are caches, which hold addresses or fill with use.
_CACHE_ATTRIBUTES = {"_stop_words_id", "_has_canonical_format", "_has_sorted_indices"}  # scikit-learn, scipy


def digest(value: object) -> bytes:
    """Returns a hash of a picklable value that is the same in each run.

    >>> digest(lambda x: x + 1) == digest(lambda x: x + 1) != digest(lambda x: x + 2)
    True
    """
    return _digest(value, ChainMap(), Pickler())


def _digest(root: object, seen: ChainMap[int, tuple[str, object]], pickler: Pickler) -> bytes:
    """`seen` maps each visited object's ID to a label. It also keeps the object, so the ID isn't reused."""
    result = hashlib.sha256()
    pending: list[Any] = [root]
    while pending:
        value = pending.pop()
        kind = type(value)
        if _is_flat(value) or _is_table(value):
            result.update(marshal.dumps(value, _MARSHAL_VERSION))
        elif kind in (set, frozenset):
            members = sorted(_digest(member, seen.new_child(), pickler) for member in value)
            result.update(b"<set %d>%b" % (len(members), b"".join(members)))
        elif id(value) in seen:
            result.update(seen[id(value)][0].encode())
        else:
            if kind not in (tuple, CodeType):  # the compiler may merge equal ones
                seen[id(value)] = f"<seen {len(seen.maps)} {len(seen.maps[0])}>", value
            parts = _components(value, pickler)
            result.update(f"<{kind.__name__} {len(parts)}>".encode())
            pending += parts
    return result.digest()


def _is_flat(value: Any) -> bool:
    return _PRIMITIVE_TYPES.issuperset(map(type, value if type(value) in (list, tuple) else [value]))


def _is_table(value: Any) -> bool:
    """Reports whether a value is a long list of short, flat rows. Visiting each would delay the job."""
    if type(value) not in (list, tuple) or len(value) < _TABLE_SIZE:
        return False
    kinds = set(map(type, value))
    if kinds not in ({list}, {tuple}, {dict}) or max(map(len, value)) > _TABLE_SIZE:
        return False
    rows = chain(value, map(dict.values, value)) if dict in kinds else value
    return _PRIMITIVE_TYPES.issuperset(map(type, chain.from_iterable(rows)))


def _components(value: Any, pickler: Pickler) -> Sequence[object]:
    """Returns the values that make up a value."""
    kind = type(value)
    if kind in (list, tuple):
        return list(value)
    if kind is dict:
        return tuple(value), tuple(value.values())
    if kind in (bytearray, pickle.PickleBuffer):
        return [hashlib.sha256(pickle.PickleBuffer(value).raw()).digest()]
    if kind is CodeType:
        return [getattr(value, name, None) for name in _CODE_ATTRIBUTES]
    if kind is TypeVar:
        return [value.__name__]

    reduced = pickler.reducer_override(value)
    if isinstance(value, (type, FunctionType)):
        return _definition_components(value, reduced)
    if reduced is NotImplemented:
        reduce = pickler.dispatch_table.get(kind)
        reduced = reduce(value) if reduce else value.__reduce_ex__(PROTOCOL)
    if isinstance(reduced, str):  # the name of a global
        return getattr(value, "__module__", None), reduced

    arguments = frozenset(value) if isinstance(value, (set, frozenset)) else reduced[1]
    state = reduced[2] if len(reduced) > 2 else None
    if type(state) is dict:
        state = _stable_attributes(state)
    return [reduced[0], arguments, state, *(tuple(items or ()) for items in reduced[3:5])]


def _stable_attributes(state: dict[Any, Any]) -> dict[Any, Any]:
    """Returns an object's attributes without caches, in an order that doesn't depend on its history."""
    return {name: state[name] for name in sorted(state, key=str) if name not in _CACHE_ATTRIBUTES}


def _definition_components(value: Any, reduced: Any) -> Sequence[object]:
    """Returns the parts of a function or a class, given cloudpickle's reduction."""
    is_named = reduced is NotImplemented or len(reduced) < 3
    if is_named:
        return value.__module__, value.__qualname__
    if reduced[0] is functools.singledispatch:
        return [reduced[2]]
    if isinstance(value, FunctionType):
        return value.__name__, value.__code__, captured_variables(value), vars(value)
    attributes = {
        name: part for name, part in sorted(reduced[2][0].items()) if name not in _DERIVED_ATTRIBUTES
    }
    if str(value.__doc__).startswith(value.__name__ + "("):  # a dataclass prints its defaults there
        attributes.pop("__doc__", None)
    members = {name: member.value for name, member in getattr(value, "__members__", {}).items()}
    return value.__name__, type(value), value.__bases__, attributes, members
