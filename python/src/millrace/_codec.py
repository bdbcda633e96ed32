"""How the items and the results of `map` travel as lines.

An item is one line: an int as its digits, a printable str between quotes, and any other value as a
pickle in base64. A line of the output is a pickled list of consecutive results, in base64. In that
list, a bytes value is the pickle of a result, and any other value is the result itself.

The text of this module goes to the workers, so it imports nothing of the package.
"""

from __future__ import annotations

import _pickle as pickle  # the modules pickle and typing would delay the start of each process
import binascii
import io
from types import GeneratorType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Any

PROTOCOL = 5


class NotPlain(Exception):
    """A value has a part that is not of a built-in type."""


class PlainPickler(pickle.Pickler):
    """Pickles values of built-in types, several times faster than cloudpickle."""

    def reducer_override(self, value: object) -> Any:
        raise NotPlain


def to_line(data: bytes) -> str:
    """Returns a pickle as text."""
    return binascii.b2a_base64(data, newline=False).decode()


def find(shared: Sequence[Any], label: tuple[str, int]) -> object:
    """Returns a shared value, given its name and its position among those of that name."""
    name, position = label
    named = [value for value in shared if value.__name__ == name]
    if position >= len(named):
        raise pickle.UnpicklingError(f"a result needs {name!r}, which the function no longer uses")
    return named[position]


class Codec:
    """Converts items and results. The engine calls `bind`, `encode` and `join`.

    Attributes:
        shared: The classes and functions that both sides have, although they can't be imported.
            Pickles have only their labels. A copy in each pickle would be slow, and would replace
            the methods of the caller's class on its way back.
    """

    def __init__(self, shared: Sequence[object] = ()) -> None:
        self.shared: list[Any] = []
        self.labels: dict[int, tuple[str, int]] = {}
        self.pickler: Any = None
        for value in shared:
            self.share(value)

    def share(self, value: Any) -> None:
        """Adds a value. Its label isn't an index, because stored results can outlive a change of the code."""
        name = value.__name__
        self.labels[id(value)] = name, sum(other.__name__ == name for other in self.shared)
        self.shared.append(value)

    def persistent_id(self, value: Any) -> object:
        """Returns the label of a value in `shared`, or None."""
        return self.labels.get(id(value))

    def dumps(self, value: object) -> bytes:
        """Pickles an item or a result."""
        data = io.BytesIO()
        try:
            PlainPickler(data, PROTOCOL).dump(value)
            return data.getvalue()
        except NotPlain:
            pass
        return self.dumps_any(value)

    def dumps_any(self, value: object) -> bytes:
        """Pickles a value with cloudpickle, and asks `persistent_id` about each of its parts."""
        data = io.BytesIO()
        if self.pickler is None:
            import cloudpickle

            self.pickler = type("Pickler", (cloudpickle.Pickler,), {"persistent_id": self.persistent_id})
        self.pickler(data, PROTOCOL).dump(value)
        return data.getvalue()

    def line(self, item: object) -> str:
        """Returns the line of an item. Messages of the engine show it, so it is readable if possible."""
        if type(item) is int and item.bit_length() <= 64:
            return str(item)
        if type(item) is str and item.isprintable():
            return f"'{item}'"
        return to_line(self.dumps(item))

    def item(self, line: str) -> Any:
        """Returns the item of a line."""
        if line[0] == "'":
            return line[1:-1]
        if line[0] != "g":  # the first letter of every pickle
            return int(line)
        data = binascii.a2b_base64(line)
        unpickler = Unpickler(io.BytesIO(data))
        unpickler.shared = self.shared
        try:
            return unpickler.load()
        except Exception as error:
            vars(error)["millrace_pickle"] = data  # the engine looks for the packages that it needs
            raise

    def bind(self, function: Callable[[Any], Any], lines: list[str]) -> tuple[Callable[[Any], Any], Any]:
        """Returns what to call for the lines. Unpickling is part of each call, because it can fail."""
        try:
            return function, list(map(int, lines))
        except ValueError:
            return lambda line: function(self.item(line)), lines

    def encode(self, result: object) -> str | bytes:
        """Pickles a result before the next call can change it."""
        if type(result) is str:
            return result
        if type(result) is GeneratorType:
            from copy import deepcopy  # the function may change a value after it has yielded it

            result = list(map(deepcopy, result))
        try:
            return self.dumps(result)
        except Exception as error:
            raise Unwritable(
                f"the result of type {type(result).__name__} can't be pickled: {error}"
            ) from None

    def join(self, results: list[object]) -> str:
        """Returns the line of consecutive results."""
        return to_line(pickle.dumps(results, PROTOCOL))


class Unwritable(TypeError):
    """A result can't be pickled. The engine knows this name, and repeats no call."""


class Unpickler(pickle.Unpickler):
    """Unpickles an item. A persistent ID is a label in `shared`, or a function and its arguments."""

    shared: Sequence[object]

    def persistent_load(self, pid: Any) -> object:
        return find(self.shared, pid) if type(pid[0]) is str else pid[0](*pid[1:])
