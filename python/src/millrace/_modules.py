"""Finds the user's own modules, which must be sent to workers on other machines."""

from __future__ import annotations

import base64
import contextlib
import csv
import functools
import importlib.util
import itertools
import json
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import FunctionType, ModuleType
from typing import NamedTuple

_BUNDLED_PACKAGES = ("cloudpickle", "millrace")
_GRPC_STUBS = "millrace.v1"
_MAX_LOADED_MODULES = 100  # modules; an editable install may have thousands


def collect_sources(
    imports: Iterable[str],
    bundled: Collection[str] = _BUNDLED_PACKAGES,
    skip: Callable[[str], bool] = lambda _: False,
) -> dict[str, tuple[str, bytes]]:
    """Returns the path and the source of each user module that `imports` need, directly or indirectly.

    The packages in `bundled` are included although they are installed. The gRPC stubs would double the size
    of each job, so they are included only if an import names them. An import is ignored if `skip` accepts it.
    """
    modules: dict[str, tuple[str, bytes]] = {}
    pending, seen = ["cloudpickle", *imports], set()
    needs_stubs = False
    while pending:
        full_name = pending.pop()
        needs_stubs |= full_name.startswith(_GRPC_STUBS)
        name = full_name.partition(".")[0]
        if name in seen or skip(full_name):
            continue
        seen.add(name)
        if name in bundled:
            modules |= _read_sources(name)
        elif is_user_module(name):
            modules |= (package := _read_sources(name))
            for path, source in package.values():
                pending += _imports_of(path, source)
    return {
        name: modules[name] for name in sorted(modules) if needs_stubs or not name.startswith(_GRPC_STUBS)
    }


@functools.lru_cache(4096)
def _imports_of(path: str, source: bytes) -> Collection[str]:
    from ._pack import imported_modules

    try:
        return imported_modules(compile(source, path, "exec", dont_inherit=True))
    except (SyntaxError, ValueError):  # the file may never be imported
        return ()


def _is_unrelated_folder(full_name: str) -> bool:
    """Reports whether an import finds only a folder without an `__init__.py`, and uses no module in it.

    That happens if a folder of logs, for example, is named after a package that only the workers have.
    """
    name, *members = full_name.split(".")
    spec = _find_spec(name)
    if not spec or spec.has_location or not (folders := spec.submodule_search_locations):
        return False
    if any(module.startswith(name + ".") for module in list(sys.modules)):
        return False
    paths = [Path(folder, member) for folder in folders for member in members[:1]]
    return not any(os.path.isfile(f"{path}.py") or any(_module_files("", path)) for path in paths)


class Shipment(NamedTuple):
    """The modules that accompany a function to other machines.

    Attributes:
        inline: The path and the source of each module of the tools, so that a lambda needs no upload.
        copied: The file and the folders of each own top-level module, which the binary sends. A plain module
            has no folders, and a namespace package has no file.
    """

    inline: dict[str, tuple[str, bytes]]
    copied: dict[str, tuple[str, list[str]]]

    def directive(self) -> str:
        """Returns the comment that asks the binary to send the modules. The binary selects their files."""
        if not self.copied:
            return ""
        script = getattr(sys.modules["__main__"], "__file__", None)
        request = {
            "files": [file for file, folders in self.copied.values() if not folders],
            "packages": [folder for _, folders in self.copied.values() for folder in folders],
            "script_folder": os.path.dirname(os.path.abspath(script)) if script else os.getcwd(),
        }
        return f"# millrace-modules: {json.dumps(request)}\n"


def plan_shipment(imports: Iterable[str]) -> Shipment:
    """Returns the modules to send for some imports, and warns about those that must be installed."""
    from ._pack import warn

    modules, shipment = collect_sources(imports, skip=_is_unrelated_folder), Shipment({}, {})
    for top, names in itertools.groupby(modules, lambda name: name.partition(".")[0]):
        package = {name: modules[name] for name in names}
        if top in _BUNDLED_PACKAGES:
            shipment.inline.update(package)
            continue

        spec = _find_spec(top)
        assert spec
        file = os.path.abspath(str(spec.origin)) if spec.has_location else ""
        folders = [os.path.abspath(folder) for folder in spec.submodule_search_locations or []]
        # Compiled code may not suit the workers, and a module in a zip file has no file of its own.
        obstacles = [path for path, _ in package.values() if path.endswith((".so", ".pyc"))]
        obstacles += [file] if file and not os.path.isfile(file) else []
        if obstacles:
            warn(
                f"{top} is not sent to the workers, because {obstacles[0]} is not a plain source file. "
                "They use their own installation, which may be another version."
            )
        else:
            shipment.copied[top] = file, folders
    return shipment


def loaded_user_modules(imports: Iterable[str]) -> list[ModuleType]:
    """Returns the loaded user modules that are reachable from `imports`, in breadth-first order."""
    names, found = sorted(imports), dict[str, ModuleType]()
    is_callers = functools.cache(is_user_module)  # it may look at all files of a package
    for name in names:
        is_new = name in sys.modules and name not in found
        if is_new and len(found) < _MAX_LOADED_MODULES and is_callers(name.partition(".")[0]):
            found[name] = sys.modules[name]
            values = list(vars(found[name]).values())
            names += [value.__name__ for value in values if type(value) is ModuleType]
            names += {value.__module__ for value in values if issubclass(type(value), (type, FunctionType))}
    return list(found.values())


def search_path(modules: Iterable[ModuleType]) -> list[str]:
    """Returns `sys.path` as absolute paths, preceded by any other folders that `modules` were loaded from."""
    path = [os.path.abspath(getattr(sys.path_importer_cache.get(entry), "path", entry)) for entry in sys.path]
    for module in modules:
        if file := getattr(module, "__file__", None):
            depth = module.__name__.count(".") + hasattr(module, "__path__")
            root = os.path.abspath(os.path.dirname(file) + "/.." * depth)
            if root not in path:
                path.insert(0, root)
    return path


def is_user_module(name: str) -> bool:
    """Reports whether a top-level module is the caller's own, and not an installed one."""
    if name in (*_BUNDLED_PACKAGES, "__main__") or not (spec := _find_spec(name)):
        return False
    places = spec.submodule_search_locations or ([str(spec.origin)] if spec.has_location else [])
    paths = [Path(place) for place in places]  # a namespace package may have several
    return not any(map(_is_in_environment, paths)) and not all(map(_is_from_pip, paths))


def is_installed(path: Path) -> bool:
    """Reports whether a file belongs to Python or to an installed package."""
    return _is_in_environment(path) or _is_from_pip(path)


def _is_in_environment(path: Path) -> bool:
    is_standard = path.is_relative_to(Path(os.__file__).parent)
    return is_standard or "site-packages" in path.parts or "dist-packages" in path.parts


def _is_from_pip(path: Path) -> bool:
    """Reports whether pip has copied a module or a package to its place, as with --target.

    Only a RECORD that lists the files proves that. An editable install lists none of its sources, and the
    .egg-info beside a source folder has no RECORD. A package with an edited or added module is the user's.
    """
    for root in path.parents:
        with contextlib.suppress(OSError):  # the folder can't be read, or lies in a zip file
            listed = _pip_files(root, root.stat().st_mtime_ns)
            if listed and _record_covers(listed, root, path):
                return True
    return False


def _record_covers(listed: Mapping[str, _RecordEntry], root: Path, path: Path) -> bool:
    """Reports whether all modules at a path are among the files that pip has put below a root."""
    files = {path} if path.is_file() else {file for _, file in _module_files("", path) if file.exists()}
    entries = {file: listed.get(file.relative_to(root).as_posix()) for file in files}
    return bool(files) and all(entry and entry.matches(file) for file, entry in entries.items())


class _RecordEntry(NamedTuple):
    """A file's line in a RECORD, and the time of that RECORD."""

    digest: str
    size: str
    recorded_ns: int

    def matches(self, file: Path) -> bool:
        """Reports whether the file is unchanged. To save time, it hashes only files newer than the RECORD."""
        status = file.stat()
        if self.size and self.size != str(status.st_size):
            return False
        if status.st_mtime_ns <= self.recorded_ns or not self.digest:
            return True
        return self.digest == _digest(file, self.digest.partition("=")[0], status.st_mtime_ns)


@functools.cache
def _digest(file: Path, algorithm: str, _modified: int) -> str:
    """Returns a file's hash as a RECORD spells it."""
    import hashlib

    digest = hashlib.new(algorithm, file.read_bytes()).digest()
    return f"{algorithm}={base64.urlsafe_b64encode(digest).decode().rstrip('=')}"


@functools.lru_cache(256)
def _pip_files(root: Path, _modified: int) -> dict[str, _RecordEntry]:
    """Returns the files that pip has installed below a folder. `_modified` only invalidates the cache."""
    listed: dict[str, _RecordEntry] = {}
    for record in root.glob("*.dist-info/RECORD"):
        rows, time = csv.reader(record.read_text(errors="replace").splitlines()), record.stat().st_mtime_ns
        listed |= {row[0]: _RecordEntry(row[1], row[2], time) for row in rows if len(row) == 3}
    return listed


def _find_spec(name: str) -> ModuleSpec | None:
    if name in sys.modules:
        return getattr(sys.modules[name], "__spec__", None)
    return importlib.util.find_spec(name) if name else None


def _read_sources(name: str) -> dict[str, tuple[str, bytes]]:
    """Reads a module or a whole package."""
    spec = _find_spec(name)
    assert spec
    folders = spec.submodule_search_locations or []
    files = [file for folder in folders for file in _module_files(name, Path(folder))]
    files = files or [(name, Path(str(spec.origin)))]
    return {module: (str(path), path.read_bytes() if path.is_file() else b"") for module, path in files}


def _may_contain_modules(folder: Path) -> bool:
    """Reports whether to search a package's subfolder. A link must lead to a package, and form no cycle."""
    if not folder.name.isidentifier() or os.path.exists(folder / "pyvenv.cfg"):
        return False
    if not os.path.islink(folder):
        return True
    return os.path.exists(folder / "__init__.py") and not any(map(folder.samefile, folder.parents))


def _module_files(package: str, folder: Path) -> Iterator[tuple[str, Path]]:
    """Yields the modules below a folder. The `__init__.py` of a namespace package doesn't exist."""
    for parent, folders, names in os.walk(folder, followlinks=True):
        folders[:] = [name for name in folders if _may_contain_modules(Path(parent, name))]
        parts = Path(parent).relative_to(folder).parts
        files = [Path(parent, name) for name in names if name.endswith((".py", ".so")) and name[0] != "."]
        for depth in range(len(parts) + 1 if files else 0):
            yield ".".join([package, *parts[:depth]]), Path(folder, *parts[:depth], "__init__.py")
        yield from ((".".join([package, *parts, f.stem]), f) for f in files if f.name != "__init__.py")
