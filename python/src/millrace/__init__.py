"""Runs a query, a function or a model over all of your data, on this machine or on many."""

import typing as _typing

from . import _advice
from ._aliases import ActorPoolStrategy
from ._client import Client, connect, ssh
from ._dataset import Dataset
from ._errors import BadInput, JobError, Run
from ._inside import BadRecord, cpus, table
from ._job import Target as _Target
from ._map import Results
from ._options import Options, StepOptions
from ._streams import RunningStream
from ._verbs import Count as Count
from ._verbs import Groups
from ._verbs import Max as Max
from ._verbs import Mean as Mean
from ._verbs import Min as Min
from ._verbs import Std as Std
from ._verbs import Sum as Sum

__all__ = [
    "ActorPoolStrategy",
    "BadInput",
    "BadRecord",
    "Client",
    "Dataset",
    "Groups",
    "JobError",
    "Options",
    "Results",
    "Run",
    "RunningStream",
    "StepOptions",
    "connect",
    "cpus",
    "from_glob_path",
    "from_items",
    "from_numpy",
    "map",
    "range",
    "read",
    "read_avro",
    "read_binary_files",
    "read_csv",
    "read_delta",
    "read_iceberg",
    "read_images",
    "read_json",
    "read_parquet",
    "read_splits",
    "read_sql",
    "read_text",
    "read_webdataset",
    "sql",
    "ssh",
    "table",
]

_local = Client(_Target())
map = _local.map
read = from_pandas = from_arrow = from_pydict = _local.read
range = _local.range
from_items = from_pylist = _local.from_items
from_glob_path = _local.from_glob_path
from_numpy = _local.from_numpy
read_parquet = _local.read_parquet
read_csv = _local.read_csv
read_json = _local.read_json
read_avro = _local.read_avro
read_delta = read_deltalake = scan_delta = _local.read_delta
read_iceberg = scan_iceberg = _local.read_iceberg
read_sql = read_sql_table = read_sql_query = read_database_uri = _local.read_sql
read_text = _local.read_text
read_binary_files = _local.read_binary_files
read_images = _local.read_images
read_splits = _local.read_splits
read_webdataset = _local.read_webdataset
sql = _local.sql
TaskPoolStrategy = ActorPoolStrategy

if not _typing.TYPE_CHECKING:  # a type checker would accept every name

    def __getattr__(name: str) -> object:
        raise _advice.attribute_error("module 'millrace'", name, _advice.PACKAGE)
