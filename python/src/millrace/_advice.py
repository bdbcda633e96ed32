"""Answers a name from multiprocessing, Dask, Ray Data or Daft with the way to do it here.

Each table maps a pattern of names to advice. The first match wins.
"""

from __future__ import annotations

import re

from ._options import Options

PACKAGE = {
    "(read|scan)_.*": 'read("data/*.csv") finds the format itself',
    "from_(items|sequence|pylist)|range": 'use map(function, items), or read({"column": values})',
    "from_.*|DataFrame": "read(data) takes a DataFrame, an Arrow table or a dict of columns",
    "starmap": "use map(lambda pair: function(*pair), pairs)",
    ".*Pool.*|imap.*|submit|delayed|remote": "use map(function, items, concurrency=N), which needs no pool",
    "init|shutdown|close|LocalCluster": "map, read and sql start and stop their own processes",
}
DATASET = {
    "show|take|first": "head(n) returns the first records",
    "limit": 'use head(n), or sql("FROM input LIMIT 10")',
    "compute|collect|take_all|to_(py)?list|fetchall|df": "use list(dataset) or to_pandas()",
    "filter|where": 'use sql("FROM input WHERE x > 1"), or map a function that returns the record or None',
    "group_?by|agg.*|sum|mean|min|max": 'use sql("SELECT k, sum(x) FROM input GROUP BY k")',
    "select.*|(with|add)_columns?|assign": 'use sql("SELECT *, 2 * x AS y FROM input")',
    "sort.*|order_by": 'use sql("FROM input ORDER BY x")',
    "join|merge": 'use sql("FROM input JOIN other USING (id)", tables={"other": path})',
    "flat_map|apply": "use map(function); the function may yield many records",
    "map_partitions": 'use map_batches(function, format="pandas")',
    "iter_?rows": "use `for record in dataset`",
    "iter_.*batches": "use batches(size)",
    "write_.*|to_(csv|json|parquet)": 'write("out.parquet") takes the format from the name',
    "persist|cache|materialize": 'write("saved.parquet"), and read that file',
    "count_rows": "use count()",
}
_OPTIONS = {
    "(n_|num_|max_)?workers|processes|n_jobs|compute": "concurrency=N sets the number of calls at once",
    "chunk_?size|npartitions": "leave it out, because the job divides the work itself",
    "size": "map_batches takes batch_size=N",
    "num_[cg]pus": "use cpus=N and gpus=N",
    "initializer|initargs": "pass a class as the function, which is made once in each process",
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
