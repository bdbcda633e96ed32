"""Suggests the Millrace equivalent of a name from another system, such as Ray Data, Spark, Quix or Bytewax.

Each table maps a pattern of names to advice. The first match wins.
"""

from __future__ import annotations

import re

from ._options import Options

_STATE = (
    "use group_by(key).map_with_state(function, ttl=...), where function(record, state) changes the dict "
    "state, and returns only the result"
)
_WINDOW = (
    "group by a window in SQL, as in sql(\"SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, count(*) "
    'FROM input GROUP BY ALL"); docs/reference/streams.md has hopping windows and sessions'
)
_FOLLOW = 'use read("kafka://BROKER/TOPIC", follow=True), or the same with growing files'
_STREAMING_NAMES = {
    "(apply|transform)(InPandas)?WithState.*|(flatM|m)apGroupsWithState|stateful.*": _STATE,
    "[sS]ession_?[wW]indow": (
        "group by a session in SQL, as in sql(\"SELECT id, session_start(INTERVAL '30 s', ts) AS start, "
        'count(*) FROM input GROUP BY ALL")'
    ),
    ".*[wW]indow.*": _WINDOW,
}
PACKAGE = {
    "read_?[sS]tream|(read|from)_kafka|stream|topic|Application|Dataflow|Kafka.*|SparkSession": _FOLLOW,
    **_STREAMING_NAMES,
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
    **_STREAMING_NAMES,
    "write_?[sS]tream|(to|write)_(topic|kafka)|sink|output|start": (
        'use write("kafka://BROKER/TOPIC") or write("folder/"), which runs until Ctrl-C, or for_each_batch'
    ),
    "for_?[eE]ach_?(Batch|batch|Partition)": "use for_each_batch(function, batch_size=N, key=NAME)",
    "for[eE]ach": "use for_each(function, key=NAME)",
    "apply|update": f"use map(function); with stateful=True, {_STATE}",
    "key_(by|on)|groupBy(Key)?|map_with_state": f"aggregate with group_by(key), or {_STATE}",
    "with_?[wW]atermark": f'late="1m" in read says how long a window waits for late records; {_WINDOW}',
    "trigger": 'give delay="5s" or latency="5s" to read or write',
    "await_?[tT]ermination": "write waits until Ctrl-C; with wait=False, its result has wait() and stop()",
    "print|inspect": "loop over the Dataset, or use show()",
}
GROUPS = {**_STREAMING_NAMES, "apply|update|map|flat_map|reduce|fold": _STATE}
_OPTIONS = {
    "(n_|num_|max_)?workers|processes|n_jobs|compute": "concurrency=N sets the number of calls at once",
    "chunk_?size|npartitions": "leave it out, because the job divides the work itself",
    "size": "map_batches takes batch_size=N",
    "num_[cg]pus": "use cpus=N and gpus=N",
    "initializer|initargs": "pass a class as the function, which is made once in each process",
    "on_error|ignore_errors|max_errored_blocks": "max_bad=N sends up to N bad records to the dead letters",
    "version|timestamp|snapshot_id": "use read_delta(version=...) or read_iceberg(snapshot_id=...)",
    "storage_options": "set AWS_PROFILE, AWS_ENDPOINT_URL and their like in the environment",
    "(merge|overwrite)_schema|schema_mode": "leave it out: a table that Millrace created takes new columns",
    "predicate|replace_where": 'mode="overwrite-partitions" replaces the partitions that the result has',
    "delta_write_options": "pass its options themselves, such as partition_by",
    "row_filter": "add .filter(CONDITION), which skips files too",
    "csv_timestamp_format": "csv_date_format also takes the format of timestamps",
    "sep": "use csv_delimiter",
    "init(ial)?(_?[sS]tate|_value)?": 'leave it out: a state starts as {}, so use state.get("total", 0)',
    "stateful|state|state_by|state_ttl|ttl": _STATE,
    "checkpoint.*|consumer_group|group_id": "a stream's output, or else key=NAME, names its bookmark",
    "auto_offset_reset|starting_?[oO]ffsets": 'a stream starts at the oldest record, unless since="now"',
    "watermark|grace.*": 'late="1m" says how long a window waits for late records',
    "trigger|(batch_)?interval|processing_?[tT]ime": 'use delay="5s" or latency="5s"',
    "stream|streaming": "use follow=True",
}


def _find_advice(table: dict[str, str], name: str) -> str | None:
    return next((advice for names, advice in table.items() if re.fullmatch(names, name)), None)


def attribute_error(owner: str, name: str, table: dict[str, str]) -> AttributeError:
    """Returns Python's usual error, with advice if the table has some."""
    advice = _find_advice(table, name)
    return AttributeError(f"{owner} has no attribute {name!r}" + (f": {advice}" if advice else ""))


def unknown_flag_message(flag: str) -> str:
    """Returns the message for a flag that the binary doesn't know."""
    from difflib import get_close_matches

    name = flag.replace("-", "_")
    if name in Options.__annotations__:
        return f"the option {name} doesn't apply where this job runs"
    advice = _find_advice(_OPTIONS, name)
    if not advice and (close := get_close_matches(name, Options.__annotations__, 1, 0.75)):
        advice = f"did you mean {close[0]}?"
    advice = (
        advice or f"see help(millrace.Options), or pass it to your function with kwargs={{{name!r}: ...}}"
    )
    return f"unknown option {name}: {advice}"


def key_conflict_message(values: dict[str, str]) -> str:
    """Returns the message for a key that belongs to another job."""
    fields = values["fields"].replace("source.files", "the items, DataFrames or files")
    return (
        f"the key {values['key']!r} belongs to job {values['job']}, which differs from this one in {fields}: "
        "repeat that job's line, or choose another key"
    )
