"""The names that Ray Data and Daft have for keyword arguments. Those for methods end each class."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from ._loader import is_stateful

_STEP_OPTIONS = {
    "fn_args": "args",
    "fn_kwargs": "kwargs",
    "fn_constructor_args": "args",
    "fn_constructor_kwargs": "kwargs",
    "num_cpus": "cpus",
    "num_gpus": "gpus",
    "zero_copy_batch": None,
}
BATCH_FORMATS = {"pyarrow": "arrow", "default": "numpy"}
JOINS = {
    **{how: how.upper() for how in ("inner", "left", "right", "full", "semi", "anti", "cross")},
    **{"outer": "FULL", "left_outer": "LEFT", "right_outer": "RIGHT", "full_outer": "FULL"},
    **{"left_semi": "SEMI", "left_anti": "ANTI"},
}

F = TypeVar("F", bound=Callable[..., Any])


def also(**names: str | None) -> Callable[[F], F]:
    """Gives a method's parameters further names. None ignores a keyword that only tunes another system."""

    def decorate(method: F) -> F:
        @functools.wraps(method)
        def renaming(*args: Any, **given: Any) -> Any:
            return method(*args, **_renamed(given, names))

        return cast(F, renaming)

    return decorate


def _renamed(given: Mapping[str, Any], names: Mapping[str, str | None]) -> dict[str, Any]:
    renamed = {}
    for name, value in given.items():
        if (ours := names.get(name, name)) in renamed:
            raise TypeError(f"{ours}= is given twice, under two of its names")
        if ours:
            renamed[ours] = value
    return renamed


def step_options(function: object, given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a step's options with our names and values, and without those that are None."""
    if is_stateful(function) and (given.get("fn_args") or given.get("fn_kwargs")):
        raise TypeError("only the constructor of a class gets arguments: pass them with args= or kwargs=")
    options = _renamed({name: value for name, value in given.items() if value is not None}, _STEP_OPTIONS)
    if "batch_format" in options:
        form = options.pop("format", options["batch_format"])
        options["batch_format"] = BATCH_FORMATS.get(form, form)
    if options.get("batch_size") in ("default", "auto"):
        del options["batch_size"]
    if isinstance(options.get("concurrency"), tuple):  # the least and the most
        options["concurrency"] = options["concurrency"][1]
    if "cpus" in options:
        options["cpus"] = math.ceil(options["cpus"])
    return options
