"""Detects changes to the user's modules since their import. Workers import the files, so they miss these."""

from __future__ import annotations

import ast
import contextlib
import dis
import functools
import itertools
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from ._pack import COPIED_GENERATOR_WARNING, is_random_generator, walk_code

_ADVICE = "pass the value with args=, or set it in the __init__ of a class"


def change_warnings(modules: list[ModuleType], pickled: list[CodeType]) -> Iterator[str]:
    """Yields a warning for each difference. A variable counts only if some function refers to its name."""
    files = {}
    for module in modules:
        # Other loaders, such as pytest's, rewrite the code.
        if type(module.__loader__) is SourceFileLoader:
            with contextlib.suppress(OSError, SyntaxError, ValueError):  # the import reports it
                files[module] = _ParsedModule(Path(str(module.__file__)).read_bytes())

    codes = itertools.chain(*map(walk_code, pickled), *(file.functions for file in files.values()))
    used = {name for code in codes for name in code.co_names}
    assigned = set(_assigned_attributes()) if files else set()

    for module, file in files.items():
        own = (code for code in _function_codes(vars(module).values()) if code.co_filename == module.__file__)
        if not file.functions.issuperset(own):
            yield f"{module.__file__} has changed since its import, and workers run the new code: reload it"
            continue
        for name in sorted(used & vars(module).keys()):
            value, label = vars(module)[name], f"{module.__name__}.{name}"
            if (id(module), name) in assigned or file.differs(name, value):
                yield f"`{label}` has changed since its import, but workers don't see the change: {_ADVICE}"
            elif name in file.made_with_arguments and is_random_generator(value):  # it has a seed
                yield f"`{label}` {COPIED_GENERATOR_WARNING}"


@functools.lru_cache(256)
class _ParsedModule:
    """The functions of a module's source, and the globals whose values are certain."""

    def __init__(self, source: bytes) -> None:
        tree = ast.parse(source)
        code, *functions = walk_code(compile(tree, "", "exec", dont_inherit=True))
        self.functions, self.names = set(functions), {n for part in walk_code(code) for n in part.co_names}
        self.literals: dict[str, object] = {}
        self.made_with_arguments: set[str] = set()
        self.has_unknown_names = not self.names.isdisjoint(("globals", "exec"))
        for statement in tree.body:
            if not isinstance(statement, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
                self._add(statement)

    def _add(self, statement: ast.stmt) -> None:
        for node in ast.walk(statement):
            match node:
                case (
                    ast.Name(name, ast.Store())
                    | ast.Attribute(ast.Name(name))
                    | ast.Subscript(ast.Name(name))
                ):
                    self.literals.pop(name, None)
                case ast.alias("*"):
                    self.literals, self.has_unknown_names = {}, True
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value) if value:
                if isinstance(value, ast.Call) and (value.args or value.keywords):
                    self.made_with_arguments.add(name)
                with contextlib.suppress(ValueError, TypeError):
                    self.literals[name] = ast.literal_eval(value)

    def differs(self, name: str, value: object) -> bool:
        """Reports whether a fresh import would give a global another value."""
        if name not in self.literals:
            is_added = name not in self.names and not self.has_unknown_names and not name.startswith("__")
            return is_added and not isinstance(value, ModuleType)
        literal = self.literals[name]
        if literal in ([], {}, set()) and type(value) is type(literal):  # a cache or a registry
            return False
        try:
            return type(value) is not type(literal) or value != literal
        except Exception:  # an array has replaced one of its parts
            return True


def _function_codes(values: Iterable[Any]) -> Iterator[CodeType]:
    """Yields the code of functions and of methods."""
    for value in list(values):
        for member in vars(value).values() if issubclass(type(value), type) else [value]:
            if type(member) is FunctionType:
                yield getattr(getattr(member, "__wrapped__", None), "__code__", member.__code__)


def _assigned_attributes() -> Iterator[tuple[int, str]]:
    """Yields the ID of x, and "y", for each `x.y = ...` that the running script has already executed."""
    frame: FrameType | None = sys._getframe()
    while frame:
        if frame.f_globals.get("__name__") == "__main__":
            for load, store in itertools.pairwise(dis.get_instructions(frame.f_code)):
                is_global = load.opname in ("LOAD_NAME", "LOAD_GLOBAL")
                if is_global and store.opname == "STORE_ATTR" and store.offset < frame.f_lasti:
                    yield id(frame.f_globals.get(load.argval)), store.argval
        frame = frame.f_back
