"""The names that Ray Data and Daft have for methods and keyword arguments."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from ._loader import is_stateful

STEP_OPTIONS = {
    "compute": "concurrency",
    "fn_args": "args",
    "fn_kwargs": "kwargs",
    "fn_constructor_args": "args",
    "fn_constructor_kwargs": "kwargs",
    "num_cpus": "cpus",
    "num_gpus": "gpus",
}
_BATCH_FORMATS = {"pyarrow": "arrow", "default": "numpy"}


def step_options(function: object, given: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a step's options with our names and values, and without those that are None."""
    if is_stateful(function) and (given.get("fn_args") or given.get("fn_kwargs")):
        raise TypeError("only the constructor of a class gets arguments: pass them with args= or kwargs=")
    options = {STEP_OPTIONS.get(name, name): value for name, value in given.items() if value is not None}
    options.pop("zero_copy_batch", None)  # it only allows an optimization
    if "batch_format" in options:
        form = options.pop("format", options["batch_format"])
        options["batch_format"] = _BATCH_FORMATS.get(form, form)
    if options.get("batch_size") in ("default", "auto"):
        del options["batch_size"]
    if isinstance(options.get("concurrency"), tuple):  # the least and the most
        options["concurrency"] = options["concurrency"][1]
    if "cpus" in options:
        options["cpus"] = math.ceil(options["cpus"])
    return options
