"""How the items and the results of `map` travel as lines.

An item is one line: an int as its digits, a printable str between quotes, and any other value as a
pickle in base64. A line of the output is a pickled list of consecutive results, in base64. In that
list, a bytes value is the pickle of a result, and any other value is the result itself.

The lines of the items identify a job with a key, so an item's line must stay the same in every release.

The text of this module goes to the workers, so it imports nothing of the package.
"""

from __future__ import annotations

import _pickle as pickle  # the modules pickle and typing would delay the start of each process
import binascii
import copyreg
import io
import sys
from types import GeneratorType, SimpleNamespace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Any

PROTOCOL = 5
ARRAY_LABEL = b""  # the persistent ID of the Constructor of arrays
# A pickler isn't reused after a larger pickle, because clearing its enlarged memo would delay every later
# value. The next value also gets the plain attempt again, because cloudpickle is slow for many parts.
SMALL_PICKLE_BYTES = 4096
MAX_CACHED_TYPES = 256  # a function may create a class in each call
PERSISTENT_ID_OPCODE = ord("Q")


class NotPlain(Exception):
    """A value has a part that is not of a built-in type."""


class PlainPickler(pickle.Pickler):
    """Pickles values of built-in types, several times faster than cloudpickle."""

    def reducer_override(self, value: object) -> Any:
        raise NotPlain


def to_line(data: bytes) -> str:
    """Returns a pickle as text."""
    return binascii.b2a_base64(data, newline=False).decode()


def load(data: bytes, unpickler_class: Any) -> Any:
    """Reads a trusted pickle. Only persistent IDs need an unpickler, which is slow to create."""
    return unpickler_class(io.BytesIO(data)).load() if PERSISTENT_ID_OPCODE in data else pickle.loads(data)


def is_array_type(kind: type) -> bool:
    return kind is getattr(sys.modules.get("numpy"), "ndarray", None)


def is_simple_array(array: Any) -> bool:
    """Reports whether an array is fully described by its bytes, its shape and the name of its dtype."""
    dtype = array.dtype
    return (
        dtype.kind in "biufc"
        and dtype.isnative
        and dtype.metadata is None
        and not dtype.names
        and array.flags.c_contiguous
    )


class Constructor:
    """Stands for a function that the reader of a result provides. It is pickled as a persistent ID."""

    def __init__(self, label: bytes) -> None:
        self.label = label

    def __call__(self) -> None:
        """Does nothing, but pickle insists on a callable."""


class Codec:
    """Converts items and results. The engine calls `bind`, `encode` and `join`, possibly in several threads.

    Attributes:
        shared: The classes and functions that both sides have, although they can't be imported.
            Pickles have only their labels. A copy in each pickle would be slow, and would replace
            the methods of the caller's class on its way back.
    """

    def __init__(self, shared: Sequence[object] = ()) -> None:
        self.shared: list[Any] = []
        self.labels: dict[int, tuple[str, int]] = {}
        self.shared_by_label: dict[tuple[str, int], Any] = {}
        for value in shared:
            self.share(value)

        self.constructors: dict[type, Constructor | None] = {}
        self.types_with_objects: set[type] = set()  # a recent value of each type has raised NotPlain
        self.idle_plain_picklers: list[Any] = []
        self.idle_cloudpicklers: list[Any] = []
        self.cloudpickler_class: Any = None
        self.unpickler_class = type(
            "Unpickler", (pickle.Unpickler,), {"persistent_load": self.persistent_load}
        )

    def share(self, value: Any) -> None:
        """Adds a value. Its label isn't an index, because stored results can outlive a change of the code."""
        name = value.__name__
        label = name, sum(other.__name__ == name for other in self.shared)
        self.labels[id(value)] = label
        self.shared_by_label[label] = value
        self.shared.append(value)

    def find(self, label: tuple[str, int]) -> Any:
        """Returns a shared value, given its name and its position among those of that name."""
        if label not in self.shared_by_label:
            raise pickle.UnpicklingError(f"a result needs {label[0]!r}, which the function no longer uses")
        return self.shared_by_label[label]

    def persistent_id(self, value: Any) -> object:
        """Returns the label of a value in `shared` or of a Constructor, or None."""
        return value.label if type(value) is Constructor else self.labels.get(id(value))

    def persistent_load(self, pid: Any) -> object:
        """Returns the value of an item's persistent ID, which is a label, or a function and its arguments."""
        return self.find(pid) if type(pid[0]) is str else pid[0](*pid[1:])

    def dumps(self, value: object) -> bytes:
        """Pickles an item or a result. It reuses picklers, because creating one is slow."""
        is_plain = type(value) not in self.types_with_objects
        idle = self.idle_plain_picklers if is_plain else self.idle_cloudpicklers
        try:
            pickler = idle.pop()
        except IndexError:
            pickler = self.new_pickler(is_plain)
        if not is_plain:
            pickler.globals_ref.clear()
            if pickler.registered != copyreg.dispatch_table:  # an import has registered a type
                pickler = self.new_pickler(is_plain)

        try:
            pickler.dump(value)
        except NotPlain:
            if len(self.types_with_objects) >= MAX_CACHED_TYPES:
                self.types_with_objects.clear()
            self.types_with_objects.add(type(value))
        else:
            data = b"".join(pickler.chunks)
            if len(data) <= SMALL_PICKLE_BYTES:
                pickler.chunks.clear()
                pickler.clear_memo()
                idle.append(pickler)
            else:
                self.types_with_objects.discard(type(value))
            return data
        return self.dumps(value)

    def new_pickler(self, is_plain: bool) -> Any:
        """Returns a pickler that appends its output to its attribute `chunks`."""
        chunks: list[bytes] = []
        file: Any = SimpleNamespace(write=chunks.append)
        if is_plain:
            pickler: Any = PlainPickler(file, PROTOCOL)
        else:
            import cloudpickle

            if self.cloudpickler_class is None:
                self.cloudpickler_class = self.subclass_cloudpickler(cloudpickle.Pickler)
            pickler = self.cloudpickler_class.__new__(self.cloudpickler_class)
            pickler.registered = dict(copyreg.dispatch_table)
            pickler.dispatch_table = dict(cloudpickle.Pickler.dispatch_table)  # a ChainMap is slow to search
            pickler.__init__(file, PROTOCOL)
        pickler.chunks = chunks
        return pickler

    def subclass_cloudpickler(self, base: Any) -> type:
        """Returns the class that pickles results which aren't plain."""

        def reducer_override(pickler: Any, value: object) -> Any:
            return self.reduce_to_constructor(value) or base.reducer_override(pickler, value)

        return type(
            "Pickler", (base,), {"persistent_id": self.persistent_id, "reducer_override": reducer_override}
        )

    def reduce_to_constructor(self, value: Any) -> Any:
        """Reduces a record or an array of numbers to a call of a Constructor. Returns None for other values.

        The pickle then names no class or function, so the caller can read it safely with the fast unpickler.
        """
        kind = type(value)
        try:
            constructor = self.constructors[kind]
        except KeyError:
            if len(self.constructors) >= MAX_CACHED_TYPES:
                self.constructors.clear()
            constructor = self.constructors[kind] = self.new_constructor(kind)
        if constructor is None or kind in copyreg.dispatch_table:
            return None

        if constructor.label == ARRAY_LABEL:
            if not is_simple_array(value):
                return None
            return constructor, (value.dtype.str, value.shape, pickle.PickleBuffer(value))
        reduced = value.__reduce_ex__(PROTOCOL)
        if reduced[0] is copyreg.__newobj__ and reduced[1][0] is kind:  # type: ignore[attr-defined]
            return constructor, reduced[1][1:], *reduced[2:]
        return reduced

    def new_constructor(self, kind: type) -> Constructor | None:
        """Returns a type's Constructor, if it can have one. The label for a record is its class's pickle."""
        if is_array_type(kind):
            return Constructor(ARRAY_LABEL)
        is_record = "__dataclass_fields__" in vars(kind) or issubclass(kind, tuple)
        is_importable = getattr(sys.modules.get(kind.__module__), kind.__qualname__, None) is kind
        has_name = id(kind) in self.labels or (is_importable and kind.__module__ != "__main__")
        return Constructor(self.dumps(kind)) if is_record and has_name else None

    def item(self, line: str) -> Any:
        """Returns the item of a line."""
        if line[0] == "'":
            return line[1:-1]
        if line[0] != "g":  # the first letter of every pickle
            return int(line)
        data = binascii.a2b_base64(line)
        try:
            return load(data, self.unpickler_class)
        except Exception as error:
            vars(error)["millrace_pickle"] = data  # the engine looks for the packages that it needs
            raise

    def bind(self, function: Callable[[Any], Any], lines: list[str]) -> tuple[Callable[[Any], Any], Any]:
        """Returns what to call for the lines. Unpickling is part of each call, because it can fail."""
        if lines[0][0] != "g":
            try:
                return function, list(map(int, lines))
            except ValueError:
                pass
        item = self.item
        return lambda line: function(item(line)), lines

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
