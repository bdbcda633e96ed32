"""Turns keyword arguments into the binary's flags. The binary checks their values."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict

if TYPE_CHECKING:
    from datetime import timedelta

_COMMA_LISTS = ("partition_by", "gpu_devices")
_STEP_LIMITS = ("concurrency", "rate", "retries", "timeout")
_BATCH_FLAG_TEMPLATES = {
    "batches": "1/{}",
    "batch_records": "{}",
    "batch_bytes": "{}B",
    "batch_files": "{}files",
}
_DURATION_OPTIONS = (
    *("timeout", "deadline", "start_after", "keep", "keep_warm", "finish_by"),
    *("latency", "late", "idle", "delay", "ttl"),
)
# On the command line, each of these options makes a job a stream.
STREAM_OPTIONS = ("latency", "late", "idle", "results", "keep_late")


class Options(TypedDict, total=False):
    """Job options, which correspond to the flags of `millrace run` and `millrace submit`.

    For example, `max_bad="1%"` is equivalent to `--max-bad 1%`. Run `millrace help flags` for a description
    of each flag. The options `batches`, `batch_records`, `batch_bytes` and `batch_files` correspond to the
    different forms of `--batch`, and `delay` is the time between batches.

    Pass a list for a flag that can be repeated, a dict for a flag that accepts `NAME=VALUE` pairs, or
    `None` to use the default. A duration can be a number of seconds, a `timedelta`, or a string such as
    `"5m"`.

    With `param={"day": day}`, the value is available as `$day` in queries and as `os.environ["day"]` in
    functions, in both cases as a string. `quiet=True` hides the progress bar and hints.
    """

    max_bad: int | str
    dead_letters: str | os.PathLike[str]
    retries: int
    timeout: float | str | timedelta
    deadline: float | str | timedelta
    store: str | os.PathLike[str]
    key: str
    if_changed: str | Sequence[str]
    incremental: bool
    quiet: bool
    name: str
    env: Mapping[str, str]
    param: Mapping[str, object]

    follow: bool
    latency: float | str | timedelta
    late: float | str | timedelta
    keep_late: bool
    idle: float | str | timedelta
    results: str
    since: str | timedelta
    on_gap: str
    start_after: float | str | timedelta

    concurrency: int
    rate: str
    slots: int
    gpu_devices: str
    max_memory: int | str
    batches: int
    batch_records: int
    batch_bytes: int | str
    batch_files: int
    delay: float | str | timedelta
    partitions: int
    speculate: bool

    format: str
    types: str
    all_text: bool
    union_by_name: bool
    encoding: str
    input_compression: str
    hive_partitioning: bool
    hidden: bool
    time_zone: str
    record_start: str
    max_record: int | str
    table_option: Mapping[str, str]
    csv_delimiter: str
    csv_header: bool
    csv_skip: int
    csv_quote: str
    csv_escape: str
    csv_comment: str
    csv_null: str | Sequence[str]
    csv_null_padding: bool
    csv_decimal: str
    csv_thousands: str
    csv_date_format: str | Sequence[str]
    csv_strict: bool

    output_format: str
    overwrite: bool
    append: bool
    output_name: str
    partition_by: str | Sequence[str]
    overwrite_partitions: bool
    single: bool
    compression: str
    row_group_size: int

    upload: bool
    upload_file: str | Sequence[str]
    exchange_port: int | str
    python_interpreter: str
    python_env: str
    requirements: str | os.PathLike[str]
    label: Mapping[str, str]
    priority: int
    weight: float
    keep: float | str | timedelta
    keep_warm: float | str | timedelta
    finish_by: float | str | timedelta
    user: str
    pki: str | os.PathLike[str]
    tls_cert: str | os.PathLike[str]
    tls_key: str | os.PathLike[str]
    tls_ca: str | os.PathLike[str]
    insecure: bool


class StepOptions(Options, total=False):
    """Options for a single step of a Dataset that calls a function.

    Limits such as `concurrency` and `rate` apply to all workers combined. If you pass a limit to `read` or
    `write`, it becomes the default for every step. A step also accepts the job-wide `Options`.

    Attributes:
        concurrency: The maximum number of concurrent calls. If it is 1, a callable class is instantiated
            only once.
        rate: The maximum rate of calls, such as `"50/s"`.
        retries: The number of times that a failed call is retried.
        timeout: The time limit for each call.
        args: Extra positional arguments, passed to each call after the record or batch. If the function is
            a class, they are passed to its constructor instead.
        kwargs: Extra keyword arguments, passed in the same way as `args`.
        tables: Lookup tables, as a `dict` that maps each name to a path, a DataFrame or a Dataset. The
            function reads them with `mill.table(name)`.
        columns: The schema of the results, such as `"id BIGINT, vector FLOAT[384]"`. By default, it is
            inferred from the returned values.
        threads: Runs the calls in multiple threads of a single process, which suits I/O-bound functions.
        cpus: The number of CPU cores per process.
        memory: The memory that each process needs, in bytes or as a size such as `"4GiB"`.
        gpus: The number of GPUs per process. Use a fraction such as 0.5 to share a GPU.
    """

    args: Sequence[Any]
    kwargs: Mapping[str, Any] | None
    tables: Mapping[str, Any] | None
    columns: str | None
    threads: bool
    cpus: int | None
    memory: int | str | None
    gpus: float | None


def pop_limits(options: dict[str, Any]) -> dict[str, Any]:
    """Removes a step's limits from its options, and returns them as the job file has them."""
    limits = {name: options.pop(name) for name in _STEP_LIMITS if name in options}
    if "timeout" in limits:
        limits["timeout"] = to_text("timeout", limits["timeout"])
    return limits


def to_text(name: str, value: Any) -> str:
    """Returns an option's single value, as a flag or the job file has it."""
    [text] = _flag_values(name, value)
    return text


def merged(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options of two steps of one job. A later option wins, but parameters add up.

    >>> merged({"param": {"a": 1}, "retries": 1}, {"param": {"b": 2}, "retries": 2})
    {'param': {'a': 1, 'b': 2}, 'retries': 2}
    """
    if not (params := earlier.get("param")):
        return {**earlier, **later}
    for name, value in (more := later.get("param") or {}).items():
        if str(params.get(name, value)) != str(value):
            raise ValueError(f"the parameter {name!r} has two values in one job: give one another name")
    return {**earlier, **later, "param": {**params, **more}}


def to_flags(options: Mapping[str, Any]) -> list[str]:
    """Returns the flags for some options.

    >>> to_flags({"max_bad": "1%", "csv_header": False, "timeout": 1.5, "label": {"a": "b"}, "key": None})
    ['--max-bad=1%', '--csv-header=false', '--timeout=1.500000s', '--label=a=b']
    >>> to_flags({"partition_by": ["a", "b"], "csv_null": ["NA", "-"]})
    ['--partition-by=a,b', '--csv-null=NA', '--csv-null=-']
    >>> to_flags({"batches": 8, "batch_records": 5, "batch_bytes": "1MB", "batch_files": 2})
    ['--batch=1/8', '--batch=5', '--batch=1MB', '--batch=2files']
    >>> to_flags({"batch_records": 500, "delay": "5s"})
    ['--batch=500', '--delay=5s']
    """
    return [_flag(name, text) for name in options for text in _flag_values(name, options[name])]


def _flag(name: str, text: str) -> str:
    if form := _BATCH_FLAG_TEMPLATES.get(name):
        return "--batch=" + form.format(text.removesuffix("B"))
    return f"--{name.replace('_', '-')}={text}"


def _batch_option(size: str) -> tuple[str, str]:
    """Returns the option and its value for a value of `--batch`."""
    if size.startswith("1/"):
        return "batches", size.removeprefix("1/")
    if size.endswith("files"):
        return "batch_files", size.removesuffix("files")
    return "batch_bytes" if size.endswith("B") else "batch_records", size


def _flag_values(name: str, value: Any) -> Iterator[str]:
    if isinstance(value, bool):
        yield str(value).lower()
    elif isinstance(value, Mapping):
        yield from (f"{key}={item}" for key, item in value.items() if item is not None)
    elif name in _COMMA_LISTS and isinstance(value, (list, tuple)):
        yield ",".join(map(str, value))
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _flag_values(name, item)
    elif isinstance(value, os.PathLike):
        yield os.fsdecode(value)
    elif hasattr(value, "total_seconds"):
        yield f"{value.total_seconds():f}s"
    elif name in _DURATION_OPTIONS and isinstance(value, (int, float)):
        yield f"{value:f}s"
    elif name in _DURATION_OPTIONS and str(value).isdigit():
        yield f"{value}s"
    elif value is not None:
        yield str(value)


# Phrases in the binary's advice, and their equivalents in Python.
_CLI_PHRASES = {
    "--python f.py:FUNCTION --state-by COLUMN": "group_by(COLUMN).map_with_state(FUNCTION)",
    "--state-by": "group_by",
    "--state-ttl": "ttl=",
    "--call-size ": "batch_size=",
    "add | head": "use take(N)",
    " (for a topic, with --until now)": "",
}


def with_option_names(advice: str, data: Sequence[str] = ()) -> str:
    """Spells the flags in a text as options. Unlike a remedy, such a flag comes without its value.

    Quoted text, paths and the given data stay as they are. The result is only for display.

    >>> with_option_names("use --max-bad N or --overwrite; workers need --data-root")
    'use max_bad=N or overwrite=True; workers need --data-root'
    >>> with_option_names("set --batch N or --batch 100files; leave out --batch")
    'set batch_records=N or batch_files=100; leave out batch size'
    >>> with_option_names("use --batch 64MB,2files or millrace run --follow a.json, and --columns")
    'use batch_bytes=64MB, batch_files=2 or millrace run --follow a.json, and columns='
    >>> with_option_names("add --param day=VALUE")
    'add param={"day": ...}'
    >>> with_option_names("choose another --output, or use --overwrite")
    'choose another output, or use overwrite=True'
    >>> with_option_names("use --python f.py:FUNCTION --state-by COLUMN, or add | head")
    'use group_by(COLUMN).map_with_state(FUNCTION), or use take(N)'
    >>> with_option_names("'cp --key', in/--key, --key.csv, a --key: use --types 'a --key'", ["a --key"])
    "'cp --key', in/--key, --key.csv, a --key: use types='a --key'"
    """

    def spell(flag: re.Match[str]) -> str:
        if flag["param"]:
            return f'param={{"{flag["param"]}": ...}}'
        if flag["size"]:
            return ", ".join("=".join(_batch_option(part)) for part in flag["size"].split(","))
        name = (flag["name"] or flag["field"] or "").replace("-", "_")
        if name == "batch":
            return "batch size" + (flag["gap"] or "")
        if name == "output" and not flag["gap"]:  # the first argument of `write`
            return name
        if not (kind := StepOptions.__annotations__.get(name)):
            return flag[0]
        is_switch = "bool" in str(kind) and not flag["gap"]
        return f"{name}={'True' if is_switch else ''}"

    for phrase, verb in _CLI_PHRASES.items():
        advice = advice.replace(phrase, verb)

    kept = [*map(re.escape, data), r'"(?:[^"\\]|\\.)*"', r"\B'[^']*'", r"\bmillrace run [^,;\n]*"]
    batch = r"(?<![\w./-])--batch (?P<size>N\b|\d[\w/]*(,\d\w*)?)"
    field = r"the job's follow\.(?P<field>\w+)"
    param = r"--param (?P<param>\w+)(=VALUE)?"
    other = r"(?<![\w./-])--(?P<name>[a-z][a-z-]+)(?![\w/-]|\.\w)(?P<gap>=| (?=[A-Z\d']))?"
    return re.sub("|".join([*kept, batch, field, param, other]), spell, advice)


def to_options(flags: Sequence[str]) -> dict[str, Any]:
    """Converts the flags of a remedy to options. The result is empty if any flag has no matching option.

    >>> to_options(["--csv-header=false", "--csv-skip=0", "--table-option=a=1.csv.types=v DATE"])
    {'csv_header': False, 'csv_skip': 0, 'table_option': {'a=1.csv.types': 'v DATE'}}
    >>> to_options(["--batch=16MB"])
    {'batch_bytes': '16MB'}
    """
    options: dict[str, Any] = {}
    for flag in flags:
        name, _, text = flag.removeprefix("--").partition("=")
        name, text = _batch_option(text) if name == "batch" else (name.replace("-", "_"), text)
        kind = str(StepOptions.__annotations__.get(name, ""))
        if not kind:
            return {}
        if "Mapping" in kind:
            key, _, value = text.rpartition("=")
            if options.setdefault(name, {}).setdefault(key, value) != value:
                return {}  # a mapping can't repeat a key
        elif name in options:
            earlier = options[name]
            options[name] = [*earlier, text] if isinstance(earlier, list) else [earlier, text]
        elif "bool" in kind:
            options[name] = text == "true"
        else:
            options[name] = int(text) if "int" in kind and text.isdigit() else text
    return options


def note_text(note: Mapping[str, Any]) -> str:
    """Returns the text of a note, with its remedies as keyword arguments."""
    done, rest = "", note["text"]
    prose = ("advice", "change", "detail", "message", "reason", "reasons")
    data = [value for name, value in note["values"].items() if "--" in value and name not in prose]
    for remedy in note["remedies"]:
        before, found, after = rest.partition(remedy["text"])
        if found and (options := to_options(remedy["flags"])):
            shown = {k: (v or "...") if remedy["needs_value"] else repr(v) for k, v in options.items()}
            done += with_option_names(before, data) + ", ".join(f"{k}={v}" for k, v in shown.items())
            rest = after
    return done + with_option_names(rest, data)
