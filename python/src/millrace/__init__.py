"""Runs a query, a function or a model over all of your data, on this machine or on many."""

import typing as _typing

from . import _advice
from ._client import Client, connect, ssh
from ._dataset import Dataset
from ._errors import BadInput, JobError, Run
from ._inside import BadRecord, cpus, table
from ._job import Target as _Target
from ._map import Results
from ._options import Options, StepOptions

__all__ = [
    "BadInput",
    "BadRecord",
    "Client",
    "Dataset",
    "JobError",
    "Options",
    "Results",
    "Run",
    "StepOptions",
    "connect",
    "cpus",
    "map",
    "read",
    "sql",
    "ssh",
    "table",
]

_local = Client(_Target())
map = _local.map
read = _local.read
sql = _local.sql

if not _typing.TYPE_CHECKING:  # a type checker would accept every name

    def __getattr__(name: str) -> object:
        raise _advice.no_attribute("module 'millrace'", name, _advice.PACKAGE)
