"""Ray Data's and Daft's names for keyword arguments. Method aliases are defined at the end of each class."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from ._function import is_async
from ._loader import awaiting, is_stateful

_STEP_OPTIONS = {
    "fn_args": "args",
    "fn_kwargs": "kwargs",
    "fn_constructor_args": "args",
    "fn_constructor_kwargs": "kwargs",
    "num_cpus": "cpus",
    "num_gpus": "gpus",
    "compute": "concurrency",
    "max_retries": "retries",
    **dict.fromkeys(("zero_copy_batch", "retry_exceptions")),
}
BATCH_FORMATS = {"pyarrow": "arrow", "default": "numpy"}
JOINS = {
    **{how: how.upper() for how in ("inner", "left", "right", "full", "semi", "anti", "cross")},
    **{"outer": "FULL", "left_outer": "LEFT", "right_outer": "RIGHT", "full_outer": "FULL"},
    **{"left_semi": "SEMI", "left_anti": "ANTI"},
}

F = TypeVar("F", bound=Callable[..., Any])


@dataclass(frozen=True, kw_only=True)
class ActorPoolStrategy:
    """A value for `compute=`, provided for compatibility with Ray Data.

    Its `size` or `max_size` sets the step's `concurrency`.
    """

    size: int | None = None
    min_size: int | None = None
    max_size: int | None = None
    initial_size: int | None = None
    max_tasks_in_flight_per_actor: int | None = None


def also(**names: str | None) -> Callable[[F], F]:
    """Adds keyword aliases to a method: `@also(fn="function")` accepts `fn=` in place of `function=`.

    An alias for None is accepted and ignored, which suits options that only tune another system.
    """

    def decorate(method: F) -> F:
        @functools.wraps(method)
        def renaming(*args: Any, **given: Any) -> Any:
            return method(*args, **_renamed(given, names))

        return cast(F, renaming)

    return decorate


def _renamed(given: Mapping[str, Any], names: Mapping[str, str | None]) -> dict[str, Any]:
    renamed = {}
    for name, value in given.items():
        if name in ("suffix", "left_suffix", "right_suffix"):
            raise TypeError(
                f"{name}= is not supported: if both sides of a join have a column x, the second becomes x_1; "
                "to choose another name, call rename_columns first"
            )
        if (ours := names.get(name, name)) in renamed:
            raise TypeError(f"{ours}= is given twice, through an alias: pass only one of the two keywords")
        if ours:
            renamed[ours] = value
    return renamed


def with_single_quotes(condition: str) -> str:
    """Converts the double-quoted strings in a condition to SQL's single-quoted strings."""

    def respell(text: re.Match[str]) -> str:
        return text[0] if text[1] is None else "'" + text[1].replace("'", "''") + "'"

    return re.sub(r"""'[^']*'|"([^"]*)\"""", respell, condition)


def with_call_arguments(function: Any, given: Mapping[str, Any]) -> tuple[Any, Mapping[str, Any]]:
    """Moves a class's `fn_args` and `fn_kwargs` from the options into a subclass."""
    if not is_stateful(function):
        return function, given
    rest = dict(given)
    args, kwargs = rest.pop("fn_args", None) or (), rest.pop("fn_kwargs", None) or {}
    if not (args or kwargs):
        return function, rest

    def call(self: Any, *item: Any) -> Any:  # nested, because workers lack this module
        return function.__call__(self, *item, *args, **kwargs)

    members = {"__call__": awaiting(call) if is_async(function.__call__) else call}
    return type(function.__name__, (function,), members), rest


def step_options(given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a step's options with our names and values, and without those that are None."""
    options = _renamed({name: value for name, value in given.items() if value is not None}, _STEP_OPTIONS)
    if "batch_format" in options:
        form = options.pop("format", options["batch_format"])
        options["batch_format"] = BATCH_FORMATS.get(form, form)
    if options.get("batch_size") in ("default", "auto"):
        del options["batch_size"]
    if isinstance(options.get("concurrency"), tuple):  # (minimum, maximum)
        options["concurrency"] = options["concurrency"][1]
    if isinstance(pool := options.get("concurrency"), ActorPoolStrategy):
        options["concurrency"] = pool.size or pool.max_size
    if "cpus" in options:
        options["cpus"] = math.ceil(options["cpus"])
    if isinstance(options.get("memory"), float):  # such as 2e9
        options["memory"] = math.ceil(options["memory"])
    return {name: value for name, value in options.items() if value is not None}
