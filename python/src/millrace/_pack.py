"""Pickles a function, and names the variable that is too large or can't be pickled."""

from __future__ import annotations

import contextlib
import dis
import functools
import io
import itertools
import linecache
import marshal
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import cloudpickle

from ._modules import is_installed
from ._write_buffers import LOST_WRITES_WARNING, is_empty_buffer, is_shared_array, reduce_to_read_only

PROTOCOL = 5
_LARGE_BYTES = 10_000_000
_SEARCH_DEPTH, _SEARCH_WIDTH = 8, 1000  # limits of `_find_culprit`
_CACHED_FUNCTION: Any = type(functools.cache(len))
# The pickle of a function calls these helpers of cloudpickle; see `_reduce_helper`.
_CLOUDPICKLE_HELPERS = {"_make_function", "_function_setstate", "_make_cell", "_make_empty_cell", "subimport"}
_ADVICE = "Make it in the __init__ of a class, and pass the class: each process then makes its own."
COPIED_GENERATOR_WARNING = (
    "is a random generator, so every process draws the same numbers from its copy. "
    "Make it in the function, with a seed from the item, or use the functions of random or numpy.random."
)
# For each module: the name of its generator class, and the name of its global generator, if any.
_RANDOM_GENERATORS = {
    "random": ("Random", "_inst"),
    "numpy.random.mtrand": ("RandomState", "_rand"),
    "numpy.random": ("Generator", ""),
    "torch": ("Generator", "default_generator"),
}


class PickledFunction(NamedTuple):
    """A pickled function.

    Attributes:
        pickles: (function, args, kwargs, given values), `shared`, and the script's definitions by name.
            One unpickler must read all three.
        shared: The given values, and then the other classes that are pickled by value.
        sources: The text of each file or notebook cell, with only the lines of the pickled code.
        imports: The modules that the pickle or its code imports.
        code: The code that is pickled by value.
    """

    pickles: bytes
    shared: list[object]
    sources: dict[str, str]
    imports: set[str]
    code: list[CodeType]


class Pickler(cloudpickle.CloudPickler):  # type: ignore[misc]
    """Pickles as cloudpickle does, and records the code, classes and modules that it encounters."""

    def __init__(self) -> None:
        self.data = io.BytesIO()
        super().__init__(self.data, PROTOCOL)
        self.code: list[CodeType] = []
        self.classes: list[type] = []
        self.imports: set[str] = set()
        self.script: dict[str, object] = {}
        self.copies_generator = self.copies_write_buffer = False
        self._generators = _generator_classes()

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is CodeType:  # cloudpickle drops the file's name
            self.code.append(value)
            return marshal.loads, (marshal.dumps(value),)
        if kind is FunctionType and (helper := _reduce_helper(value)):
            return helper

        if issubclass(kind, self._generators):
            for module, (_, name) in _RANDOM_GENERATORS.items():
                if getattr(sys.modules.get(module), name, None) is value:
                    return getattr, (sys.modules[module], name)
            if kind.__name__ == "SystemRandom":  # it has no state
                return kind, ()
            self.copies_generator = True
        self.copies_write_buffer |= is_empty_buffer(value)
        if issubclass(kind, (type, FunctionType, _CACHED_FUNCTION)) and _is_in_script(value):
            self.script[value.__name__] = value

        if kind is FunctionType and _is_own_dispatcher(value):
            registry = list(value.registry.items())
            register = lambda made, pairs: [made.register(*pair) for pair in pairs]  # noqa: E731
            return functools.singledispatch, (value.__wrapped__,), registry, None, None, register
        if kind is _CACHED_FUNCTION and not _is_importable(value):
            arguments = value.__wrapped__, value.cache_parameters()
            return lambda function, options: functools.lru_cache(**options)(function), arguments
        if kind is functools.cached_property:  # it has a lock before Python 3.12
            return kind, (value.func,), {"attrname": value.attrname}

        reduced = super().reducer_override(value)
        if isinstance(value, ModuleType):
            self.imports.add(value.__name__)
        elif reduced is NotImplemented:
            self.imports.add(str(getattr(value if callable(value) else kind, "__module__", "")))
        elif isinstance(value, type) and value.__module__ != "builtins":
            self.classes.append(value)
        elif kind is FunctionType and imported_modules(value.__code__):  # an import may be relative
            self.imports.add(value.__globals__.get("__package__") or "")
        return reduced


class _WorkerPickler(Pickler):
    """Pickles for the workers. A function's identity comes from `Pickler`, which leaves arrays unchanged."""

    def reducer_override(self, value: Any) -> Any:
        return reduce_to_read_only(value) if is_shared_array(value) else super().reducer_override(value)


def _reduce_helper(function: FunctionType) -> Any:
    """Pickles a helper of cloudpickle by value, and returns None for any other function.

    A worker can then load a plain function without importing cloudpickle, which takes longer than starting
    Python. If a later version of a helper needs other globals, the worker imports it as usual.
    """
    if function.__name__ not in _CLOUDPICKLE_HELPERS or function.__module__ != "cloudpickle.cloudpickle":
        return None
    if function.__name__.endswith("_cell"):
        return eval, ("__import__('types').CellType", {})
    if not captured_variables(function).keys() <= {"sys", "types", "__builtins__"}:
        return None
    scope = "dict(sys=__import__('sys'), types=__import__('types'), __builtins__=__builtins__)"
    expression = f"type(lambda: 0)(__import__('marshal').loads(code), {scope})"
    return eval, (expression, {"code": marshal.dumps(function.__code__)})


def _is_importable(function: Any) -> bool:
    return function.__module__ != "__main__" and "<" not in function.__qualname__


def _is_in_script(definition: Any) -> bool:
    found = getattr(sys.modules["__main__"], getattr(definition, "__name__", ""), None)
    return found is definition and definition.__module__ == "__main__"


def _is_own_dispatcher(function: Any) -> bool:
    """Reports whether `functools.singledispatch` has made a function that can't be imported."""
    is_dispatcher = function.__globals__ is vars(functools) and hasattr(function, "registry")
    return is_dispatcher and not _is_importable(function)


def _generator_classes() -> tuple[type, ...]:
    found = (getattr(sys.modules.get(module), name, None) for module, (name, _) in _RANDOM_GENERATORS.items())
    return tuple(filter(None, found))


def is_random_generator(value: object) -> bool:
    """Reports whether a value draws random numbers."""
    return issubclass(type(value), _generator_classes())


def pack(
    name: str, function: object, args: Sequence[object], kwargs: Mapping[str, object], given: Sequence[object]
) -> PickledFunction:
    """Pickles a function with its arguments and some more values."""
    roots = [(name, function), ("args", args), ("kwargs", kwargs)]
    roots += [(getattr(value, "__name__", "an item"), value) for value in given]
    pickler = _WorkerPickler()
    try:
        pickler.dump((function, args, kwargs, given))
    except Exception as error:
        culprit = _find_culprit(roots, lambda probe: probe.failed) or name
        raise TypeError(f"{culprit} can't be sent to the workers: {error}. {_ADVICE}") from None

    # Stored results distinguish classes with the same name by position, so the order must be deterministic.
    classes = sorted(pickler.classes, key=lambda cls: (cls.__module__, cls.__qualname__))
    shared = [*given, *(cls for cls in classes if cls not in given)]
    pickler.dump(shared)
    pickler.dump(dict(pickler.script))

    if pickler.copies_generator:
        culprit = _find_culprit(roots, lambda probe: probe.copies_generator) or "a variable"
        warn(f"{culprit} {COPIED_GENERATOR_WARNING}")
    if pickler.copies_write_buffer:
        culprit = _find_culprit(roots, lambda probe: probe.copies_write_buffer) or "a variable"
        warn(f"{culprit} {LOST_WRITES_WARNING}")
    if (total := pickler.data.tell()) > _LARGE_BYTES:
        culprit = _find_culprit(roots, lambda probe: probe.data.tell() > total / 4) or "its variables"
        warn(f"{name} sends {total / 1e6:.0f} MB to each process, because of {culprit}. {_ADVICE}")

    imports = pickler.imports.union(*map(imported_modules, pickler.code))
    return PickledFunction(
        pickler.data.getvalue(), shared, _source_texts(pickler.code), imports, pickler.code
    )


def warn(message: str) -> None:
    """Issues a warning that points to the user's code rather than to this package."""
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__name__", "").startswith(("millrace.", "contextlib")):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, stacklevel=level)


def walk_code(code: CodeType) -> Iterator[CodeType]:
    """Yields some code, and then that of the functions and classes in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from walk_code(constant)


def _instructions(code: CodeType, operation: str) -> Iterator[dis.Instruction]:
    """Disassembles only the code objects that contain an operation, because dis is slow."""
    for part in walk_code(code):
        if dis.opmap[operation] in part.co_code[::2]:
            yield from dis.get_instructions(part)


def _operands(code: CodeType, operation: str) -> set[str]:
    return {step.argval for step in _instructions(code, operation) if step.opname == operation}


def imported_modules(code: CodeType) -> set[str]:
    """Returns the modules that some code may import: a and a.b for "from a import b"."""
    names, module = set(), ""
    for step in _instructions(code, "IMPORT_NAME"):
        if step.opname == "IMPORT_NAME":
            module = step.argval
            names.add(module)
        elif step.opname == "IMPORT_FROM":
            names.add(f"{module}.{step.argval}")
    return names


def _source_texts(codes: Iterable[CodeType]) -> dict[str, str]:
    """Returns the text of some code, by file. Other lines are empty, because they may hold secrets."""
    used: dict[str, set[int]] = {}
    for code in codes:
        last = max((line or 0 for part in walk_code(code) for _, _, line in part.co_lines()), default=0)
        used.setdefault(code.co_filename, set()).update(range(code.co_firstlineno, last + 1))
    return {
        path: "".join(line if n in numbers else "\n" for n, line in enumerate(linecache.getlines(path), 1))
        for path, numbers in used.items()
    }


def captured_variables(function: FunctionType) -> dict[str, object]:
    """Returns the globals, the closure and the defaults that a function captures."""
    code, scope = function.__code__, function.__globals__
    found = {name: scope[name] for name in sorted(_operands(code, "LOAD_GLOBAL") & scope.keys())}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable has no value yet
            found[name] = cell.cell_contents
    parameters = code.co_varnames[: code.co_argcount]
    found.update(zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False))
    return found | (function.__kwdefaults__ or {})


class _ProbePickler(Pickler):
    """Tries to pickle a value. It skips `owners`, the value's containers, to which the value may refer."""

    def __init__(self, value: object, owners: set[int]) -> None:
        super().__init__()
        self.owners, self.failed = owners, False
        try:
            self.dump(value)
        except Exception:
            self.failed = True

    def persistent_id(self, value: object) -> int | None:
        return 0 if id(value) in self.owners else None


def _find_culprit(parts: Iterable[tuple[str, Any]], has_problem: Callable[[_ProbePickler], bool]) -> str:
    """Descends into the parts that have a problem, and returns a description of the innermost one."""
    owners: set[int] = set()
    culprit = function = ""
    for _ in range(_SEARCH_DEPTH):
        for path, value in itertools.islice(parts, _SEARCH_WIDTH):
            if has_problem(_ProbePickler(value, owners)):
                culprit = f"the variable `{path}` of {function}" if function else f"`{path}`"
                break
        else:
            break
        if isinstance(value, FunctionType):
            function = value.__qualname__.rpartition("<locals>.")[2]
        owners.add(id(value))
        parts = _named_parts(path, value)
    return culprit


def _named_parts(path: str, value: Any) -> Iterable[tuple[str, object]]:
    """Returns the parts of a value, each with the expression that names it."""
    if isinstance(value, FunctionType) and is_installed(Path(value.__code__.co_filename)):
        return [(path, getattr(value, "__wrapped__", None))]  # a library's variables mean nothing to the user
    if isinstance(value, FunctionType):
        return captured_variables(value).items()
    if isinstance(value, MethodType) and not is_random_generator(value.__self__):
        return [("self", value.__self__), (path, value.__func__)]
    if isinstance(value, functools.partial):
        return [(path, value.func), ("args", value.args), *value.keywords.items()]
    if isinstance(value, dict):
        return ((f"{path}[{key!r:.40}]", item) for key, item in value.items())
    if isinstance(value, (list, tuple)):
        return ((f"{path}[{index}]", item) for index, item in enumerate(value))
    attributes = getattr(value, "__dict__", {})
    classes = value.__bases__ if isinstance(value, type) else [type(value)]
    parts = [(f"{path}.{name}", item) for name, item in attributes.items() if name != "_abc_impl"]
    return parts + [(cls.__name__, cls) for cls in classes]
