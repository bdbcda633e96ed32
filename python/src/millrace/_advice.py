"""Answers a name from multiprocessing, Dask, Ray Data or Daft with the way to do it here.

Each table maps a pattern of names to advice. The first match wins.
"""

from __future__ import annotations

import re

from ._options import Options

PACKAGE = {
    "col|lit|udf|func": 'an expression is SQL or a function, as in with_column("y", "2 * x")',
    "read_(excel|sqlite|mysql|warc|datasource|source)|Data[sS]ource|from_generator": (
        "use read_splits(splits, read); docs/guides/sources.md has recipes"
    ),
    "read_(database.*|sql_.*|postgres.*|jdbc)": "use read_sql(query, url) for PostgreSQL, or read_splits",
    "starmap": "use map(lambda pair: function(*pair), pairs)",
    ".*Pool.*|imap.*|submit|delayed|remote": "use map(function, items, concurrency=N), which needs no pool",
    "init|shutdown|close|LocalCluster": "map, read and sql start and stop their own processes",
}
DATASET = {
    "to_torch.*": "use iter_torch_batches",
    "zip": "join on a key, or add the columns with with_column",
    "stats": "`run` has the statistics of the latest job",
}
_OPTIONS = {
    "(n_|num_|max_)?workers|processes|n_jobs|compute": "concurrency=N sets the number of calls at once",
    "chunk_?size|npartitions": "leave it out, because the job divides the work itself",
    "size": "map_batches takes batch_size=N",
    "num_[cg]pus": "use cpus=N and gpus=N",
    "initializer|initargs": "pass a class as the function, which is made once in each process",
    "on_error|ignore_errors|max_errored_blocks": "max_bad=N sets up to N bad records aside",
    "version|timestamp|snapshot_id": "use read_delta(version=...) or read_iceberg(snapshot_id=...)",
    "storage_options": "set AWS_PROFILE, AWS_ENDPOINT_URL and their like in the environment",
    "(merge|overwrite)_schema|schema_mode": "a job never changes a table's columns: write a new table",
    "predicate|replace_where": 'mode="overwrite-partitions" replaces the partitions that the result has',
    "delta_write_options": "pass its options themselves, such as partition_by",
    "row_filter": "add .filter(CONDITION), which skips files too",
    "csv_timestamp_format": "csv_date_format also takes the format of timestamps",
    "sep": "use csv_delimiter",
}


def _find(table: dict[str, str], name: str) -> str | None:
    return next((advice for names, advice in table.items() if re.fullmatch(names, name)), None)


def no_attribute(owner: str, name: str, table: dict[str, str]) -> AttributeError:
    """Returns Python's usual error, with advice if the table has some."""
    advice = _find(table, name)
    return AttributeError(f"{owner} has no attribute {name!r}" + (f": {advice}" if advice else ""))


def for_unknown_flag(flag: str) -> str:
    """Returns the message for a flag that the program doesn't know."""
    from difflib import get_close_matches

    name = flag.replace("-", "_")
    if name in Options.__annotations__:
        return f"the option {name} doesn't apply where this job runs"
    advice = _find(_OPTIONS, name)
    if not advice and (close := get_close_matches(name, Options.__annotations__, 1, 0.75)):
        advice = f"did you mean {close[0]}?"
    advice = (
        advice or f"see help(millrace.Options), or pass it to your function with kwargs={{{name!r}: ...}}"
    )
    return f"unknown option {name}: {advice}"


def for_taken_key(values: dict[str, str]) -> str:
    """Returns the message for a key that belongs to another job."""
    fields = values["fields"].replace("source.files", "the items, DataFrames or files")
    return (
        f"the key {values['key']!r} belongs to job {values['job']}, which differs from this one in {fields}: "
        "repeat that job's line, or choose another key"
    )
