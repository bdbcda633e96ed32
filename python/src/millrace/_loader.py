"""Loads a function in a worker's process.

The text of this module is part of each job. So it imports nothing of the package, and Python 3.8 must
be able to compile it, to report its version.
"""

from __future__ import annotations

import _pickle  # the modules pickle and typing would delay the start of each process
import binascii
import io
import os
import sys
import zlib
from types import AsyncGeneratorType, GeneratorType

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


def python_version() -> str:
    """Returns the part of the version on which compiled code depends."""
    return f"{sys.implementation.name} {sys.version_info[0]}.{sys.version_info[1]}"


def merge_paths(callers: list[str]) -> list[str]:
    """Returns the import path for an interpreter other than the caller's, such as one with requirements.

    The caller's folders before the standard library contain its own modules, so they stay first.
    """
    first_standard = f"/python{sys.version_info[0]}{sys.version_info[1]}.zip"
    library = next((n for n, folder in enumerate(callers) if folder.endswith(first_standard)), 0)
    return callers[:library] + sys.path + callers[library:]


def load(version: str, inline: str, attached: str) -> tuple[Any, list[object]]:
    """Returns what the engine calls, and the shared values. The parcel is inline or an attached file."""
    if version != python_version():  # after an ImportError, the engine tries another worker
        raise ImportError(
            f"the caller has {version}, but the worker's {sys.executable} is {python_version()}: "
            "choose the same version with python_env= or python_interpreter="
        )
    parcel = _pickle.loads(read(attached) if attached else zlib.decompress(binascii.a2b_base64(inline)))
    is_callers = parcel["interpreter"] == sys.executable
    sys.path[:] = parcel["path"] + sys.path if is_callers else merge_paths(parcel["path"])
    sys.meta_path[:0] = SOURCES, Importer(parcel["modules"]), CopyFinder(parcel["copied"])
    for path, text in parcel["sources"].items():
        SOURCES.remember(path, text)
    unpickler = _pickle.Unpickler(io.BytesIO(parcel["pickles"]))
    try:
        (function, args, kwargs, _), shared, script = (unpickler.load() for _ in range(3))
    except Exception as error:
        vars(error)["millrace_pickle"] = parcel["pickles"]  # the engine looks for the packages that it needs
        raise
    vars(sys.modules["__main__"]).update(script)  # pickle looks there, as for a Pool in the function
    if parcel["spawns"] or "multiprocessing" in sys.modules:
        from multiprocessing import current_process

        vars(current_process())["_config"]["millrace"] = Reload()  # a spawned child unpickles this first

    def adapt(call: Any) -> Any:
        if parcel["drops_results"]:
            call = for_effects(call, parcel["skips_empty"], parcel["gets_records"])
        return awaiting(call) if parcel["asynchronous"] else call

    if is_stateful(function):
        return factory(
            function, args, kwargs, adapt if parcel["drops_results"] else lambda made: made
        ), shared
    return adapt(bind(function, args, kwargs)), shared


def read(attached: str) -> bytes:
    """Reads an attached file. On another machine, its copy is in a folder of the path."""
    for folder in sys.path:
        path = os.path.join(folder, os.path.basename(attached))
        if os.path.exists(path):
            with open(path, "rb") as file:
                return file.read()
    with open(attached, "rb") as file:
        return file.read()


class Reload:
    """Loads the function again where it is unpickled. The stage's module sets `text` and `arguments`."""

    def __reduce__(self) -> Any:
        scope = {name: globals()[name] for name in ("text", "arguments")}
        return exec, (scope["text"] + "\nload(*arguments)", scope)


class Sources:
    """Gives traces the lines of the files and notebook cells that only the caller has.

    The lines belong in the module linecache, which is slow to import and which most processes never need.
    This import hook therefore holds them until something else imports that module.
    """

    def __init__(self) -> None:
        self.entries: dict[str, object] = {}
        self.loader: Any = None

    def remember(self, path: str, text: str) -> None:
        cache = getattr(sys.modules.get("linecache"), "cache", self.entries)
        cache[path] = (len(text), None, [line + "\n" for line in text.split("\n")], path)

    def find_spec(self, name: str, path: object = None, target: object = None) -> Any:
        if name != "linecache":
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if spec := finder.find_spec(name, None):
                self.loader, spec.loader = spec.loader, self  # type: ignore[assignment]
                return spec
        return None

    def create_module(self, spec: object) -> None:
        return None

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self.loader
        self.loader.exec_module(module)
        getattr(module, "cache", {}).update(self.entries)  # a module of the user's may hide Python's


SOURCES = Sources()


class CopyFinder:
    """Finds the copies of the caller's own modules before any installed ones. See `Shipment.copied`."""

    def __init__(self, copied: dict[str, tuple[str, list[str]]]) -> None:
        self.copied, self.root = copied, os.environ.get("MILLRACE_MODULE_ROOT", "")

    def find_spec(self, name: str, path: object = None, target: object = None) -> Any:
        if name not in self.copied:
            return None
        from importlib.machinery import ModuleSpec
        from importlib.util import spec_from_file_location

        file, folders = self.copied[name]
        spec: Any = spec_from_file_location(name, self.root + file) if file else ModuleSpec(name, None)
        spec.submodule_search_locations = [self.root + folder for folder in folders] or None
        return spec


class Importer:
    """Imports cloudpickle and millrace from the job. `modules` has each one's path and source."""

    def __init__(self, modules: dict[str, tuple[str, bytes]]) -> None:
        self.modules = modules

    def find_spec(self, name: str, path: object = None, target: object = None) -> Any:
        if name not in self.modules:
            return None
        from importlib.util import spec_from_file_location

        return spec_from_file_location(name, self.modules[name][0], loader=self)  # type: ignore[arg-type]

    def is_package(self, name: str) -> bool:
        return os.path.basename(self.modules[name][0]) == "__init__.py"

    def create_module(self, spec: object) -> None:
        return None

    def exec_module(self, module: Any) -> None:
        from importlib.util import decode_source

        path, source = self.modules[module.__name__]
        SOURCES.remember(path, decode_source(source))
        exec(compile(source, path, "exec", dont_inherit=True), vars(module))


def is_stateful(function: object) -> bool:
    """Reports whether a function is a class whose instance is called, unlike `int` or `Path`."""
    return isinstance(function, type) and any("__call__" in vars(base) for base in function.__mro__)


def factory(cls: Any, args: Any, kwargs: Any, adapt: Callable[[Any], Any]) -> type:
    """Returns a class without arguments. The engine makes the instance, in its event loop if needed."""
    return type(
        cls.__name__, (), {"__new__": lambda _: adapt(cls(*args, **kwargs)), "__call__": cls.__call__}
    )


def bind(function: Callable[..., Any], args: Any, kwargs: Any) -> Callable[[Any], Any]:
    """Returns a function of the engine's arguments alone. It is never a class."""
    if not (args or kwargs or isinstance(function, type)):
        return function
    bound: Any = lambda *item, **named: function(*item, *args, **named, **kwargs)  # noqa: E731
    bound.__wrapped__ = function  # the engine checks the parameters of a function with state
    return bound  # type: ignore[no-any-return]


def for_effects(function: Callable[..., Any], skips_empty: bool, gets_records: bool) -> Callable[[Any], Any]:
    """Returns a function that runs each call to its end, and returns None. It reports a result once."""
    told: list[bool] = []

    def drop(result: Any) -> None:
        if result is not None and not told:
            told.append(True)
            advice = "return nothing, or use map and write to keep them"
            print(f"millrace: for_each drops the results of its function: {advice}", file=sys.stderr)

    def finish(result: Any) -> None:
        for value in result if type(result) is GeneratorType else [result]:
            drop(value)

    async def finish_later(pending: Any) -> None:
        result = await pending if hasattr(pending, "__await__") else pending
        if type(result) is not AsyncGeneratorType:
            return finish(result)
        async for value in result:
            drop(value)

    def call(argument: Any, **named: Any) -> Any:
        if skips_empty and not len(
            next(iter(argument.values()), ()) if isinstance(argument, dict) else argument
        ):
            return None
        result = function(argument.to_pylist() if gets_records else argument, **named)
        is_pending = hasattr(result, "__await__") or type(result) is AsyncGeneratorType
        return finish_later(result) if is_pending else finish(result)

    return call


def awaiting(function: Callable[..., Any]) -> Callable[[Any], Any]:
    """Returns a function that the engine recognizes as asynchronous, also for a `functools.partial`."""

    async def call(*item: Any, **named: Any) -> Any:
        result = function(*item, **named)
        return await result if hasattr(result, "__await__") else result

    return call
