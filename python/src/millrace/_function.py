"""Turns a function or a class of the caller into a stage of a job."""

from __future__ import annotations

import binascii
import functools
import inspect
import pickle
import re
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from . import _loader

if TYPE_CHECKING:
    from ._job import Job
    from ._modules import Shipment
    from ._pack import PickledFunction

_INLINE_BYTES = 512 << 10  # a larger parcel is attached as a file, because the engine limits a module's size

# The loader runs through `exec`, because the engine omits such code from tracebacks. The function is exposed
# through `__getattr__` rather than as a global, because its name might shadow a builtin.
_MODULE = """\
_millrace = {{"arguments": {arguments!r}, "text": {loader!r}}}
exec(_millrace["text"], _millrace)
_millrace["function"], shared = _millrace["load"](*_millrace["arguments"])
def __getattr__(name):
    if name != {name!r}:
        raise AttributeError(name)
    return _millrace["function"]
"""


class Function:
    """A function or a class, with its arguments.

    A class with `__call__` is made once in each process, with the arguments. Any other function gets
    them in each call, after the item.

    Attributes:
        name: The function's name in messages.
        asynchronous: Whether it is defined with `async def`.
        shares_process: Whether it is or wraps an `async def`, whose calls overlap in one process.
        shared: The given classes and functions, which are pickled with the function. `stage` adds the
            other classes that can't be imported. The stage's module has the same list, as `shared`.
        drops_results: Whether the function is called only for its effects.
        skips_empty: Whether empty batches are skipped.
        gets_records: Whether a batch is passed as a list of records.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        shared: Sequence[object] = (),
    ) -> None:
        if not callable(function):
            raise TypeError(f"expected a function or a class, not a value of type {type(function).__name__}")
        if isinstance(args, (str, bytes, Mapping)):
            raise TypeError("args must be a list, as in args=[value]; give named arguments with kwargs=")

        self._call = function, tuple(args), dict(kwargs or {})
        self._given = tuple(shared)
        self.shared = list(shared)
        self.drops_results = self.skips_empty = self.gets_records = False

        while isinstance(function, functools.partial):
            function = function.func
        self.name = re.sub(r"\W", "", getattr(function, "__name__", type(function).__name__)) or "function"
        parts = function, function.__call__  # type: ignore[operator]
        self.asynchronous = any(map(is_async, parts))
        # A plain decorator around an async def may start its own event loop, so it is called in a thread.
        self.shares_process = any(is_async(inspect.unwrap(part, stop=is_async)) for part in parts)

    def stage(self, job: Job) -> dict[str, Any]:
        """Pickles the function with the current values of its variables, and returns its stage.

        Raises:
            TypeError: A value can't be pickled.
        """
        from ._modules import Shipment, loaded_user_modules, plan_shipment
        from ._pack import pack, warn

        packed = pack(self.name, *self._call, self._given)
        if modules := loaded_user_modules(packed.imports):
            from ._module_changes import change_warnings

            for message in change_warnings(modules, packed.code):
                warn(message)
        self.shared = packed.shared

        name = "shared_" if self.name == "shared" else self.name
        label = f"<script-{len(job.versions) + 1}>:{name}" if job.versions else f"<script>:{name}"
        job.versions[label] = functools.partial(self._version, packed.imports)

        shipment = Shipment({}, {}) if job.target.kind == "local" else plan_shipment(packed.imports)
        module = _module_text(name, self._parcel(packed, shipment, job), job)
        options: dict[str, Any] = {"module": shipment.directive() + module}
        if job.target.kind == "local":
            options["interpreter"] = sys.executable
        if self.shares_process:
            options["threads"] = True
        return {"python": label, "python_options": options}

    def _parcel(self, packed: PickledFunction, shipment: Shipment, job: Job) -> bytes:
        """Returns the parcel, which is a pickled dict of everything that `_loader.load` needs."""
        from ._modules import loaded_user_modules, search_path

        imports: dict[str, Any] = {"interpreter": None, "path": []}
        if job.target.kind == "local":
            imports = {
                "interpreter": sys.executable,
                "path": search_path(loaded_user_modules(packed.imports)),
            }
        imports |= {"modules": shipment.inline, "copied": shipment.copied}
        function = {"pickles": packed.pickles, "sources": packed.sources, "asynchronous": self.asynchronous}
        spawns = any(name.startswith(("multiprocessing", "concurrent")) for name in packed.imports)
        effects = {name: getattr(self, name) for name in ("drops_results", "skips_empty", "gets_records")}
        return pickle.dumps(imports | function | effects | {"spawns": spawns})

    def _version(self, imports: set[str]) -> str:
        from ._identity import digest
        from ._modules import collect_sources

        modules = collect_sources(imports, bundled=())
        sources = [(name, source) for name, (_, source) in modules.items()]
        return digest((self._call, self._given, sources)).hex()

    def local(self) -> Callable[..., Any]:
        """Returns a function that makes one call in this process, and waits for its result.

        >>> Function(round, [1]).local()(3.14)
        3.1
        """
        function, args, kwargs = self._call

        def start(*items: Any, **named: Any) -> Any:
            if _loader.is_stateful(function):
                return function(*args, **kwargs)(*items, **named)
            return function(*items, *args, **named, **kwargs)

        def call(*items: Any, **named: Any) -> Any:
            result = (_loader.awaiting(start) if self.asynchronous else start)(*items, **named)
            if inspect.isawaitable(result):
                return _run_to_completion(result)
            return list(map(deepcopy, result)) if inspect.isgenerator(result) else result

        return call


def is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def _module_text(name: str, parcel: bytes, job: Job) -> str:
    """Returns the text of the module that loads a parcel."""
    header = inline = attached = ""
    if len(parcel) <= _INLINE_BYTES:
        inline = binascii.b2a_base64(zlib.compress(parcel, 1)).decode()
    else:
        import hashlib

        path = job.folder / f"function-{hashlib.sha256(parcel).hexdigest()}.pickle"
        path.write_bytes(parcel)
        header = f"# millrace-attach: {path}\n"
        # The folder differs in each job, and would prevent a cluster from reusing a process.
        attached = path.name if job.target.kind == "cluster" else str(path)
    arguments = _loader.python_version(), inline, attached
    return header + _MODULE.format(arguments=arguments, loader=inspect.getsource(_loader), name=name)


def _run_to_completion(pending: Any) -> Any:
    """Returns the result of an asynchronous call."""
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    async def settle() -> Any:
        result = await pending
        return [deepcopy(row) async for row in result] if inspect.isasyncgen(result) else result

    if asyncio._get_running_loop() is None:
        return asyncio.run(settle())
    with ThreadPoolExecutor(1) as thread:  # a notebook's own loop occupies this thread
        return thread.submit(asyncio.run, settle()).result()
