"""The part of TestRoundTrip_ThroughPython that needs pyarrow and Polars. Its argument is the millrace binary."""
import datetime as dt
import os
import re
import subprocess
import sys
import uuid
from decimal import Decimal

import polars as pl
import pyarrow as pa
import pyarrow.csv
import pyarrow.dataset
import pyarrow.json
import pyarrow.parquet as pq

faults = []


def expect(what, got, want):
    if got != want:
        faults.append(f"{what}: got {got!r}, want {want!r}")


def millrace(query, *args):
    done = subprocess.run([sys.argv[1], "run", "--time-zone=UTC", "--sql", query, *args], capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{args}: {done.stderr}")
    return done


def save(table, path):
    with pa.ipc.new_file(path, table.schema) as file:
        file.write_table(table)


def load(path):
    return pq.read_table(path) if path.endswith(".parquet") else pa.ipc.open_file(path).read_all()


def unmarked(table):
    fields = [f.with_metadata({k: v for k, v in (f.metadata or {}).items() if k != b"millrace.type"}) for f in table.schema]
    return pa.table(table.columns, pa.schema(fields))


for ending in "parquet", "arrow":
    table = load("pyarrow." + ending)
    for name, want in {"uuid": pa.uuid(), "json": pa.json_(), "timestamp_tz": pa.timestamp("us", "Europe/Vienna")}.items():
        expect(f"the type of {name} in {ending}", table.schema.field(name).type, want)
    save(unmarked(table), f"pyarrow-{ending}.arrow")
    frame = (pl.read_parquet if ending == "parquet" else pl.read_ipc)("polars." + ending)
    save(unmarked(frame.to_arrow(compat_level=pl.CompatLevel.newest())), f"polars-{ending}.arrow")

moment = dt.datetime(2026, 1, 2, 3, 4, 5)
texts, numbers = ["", "é" * 20, None], [[], [1, None], None]
same = {
    "float16": pa.array([0.5, -65504.0, None], pa.float32()).cast(pa.float16()),
    "decimal32": pa.array([Decimal("-1.50"), Decimal("9999999.99"), None], pa.decimal32(9, 2)),
    "decimal64": pa.array([Decimal("-1.50"), Decimal("9999999.99"), None], pa.decimal64(18, 2)),
    "decimal256": pa.array([Decimal("-1.50"), Decimal("9" * 36 + ".99"), None], pa.decimal256(38, 2)),
    "large_string": pa.array(texts, pa.large_string()),
    "string_view": pa.array(texts, pa.string_view()),
    "large_binary": pa.array(texts, pa.large_binary()),
    "binary_view": pa.array(texts, pa.binary_view()),
    "fixed_binary": pa.array([b"\0" * 12, b"\xff" * 12, None], pa.binary(12)),
    "dictionary": pa.array(texts).dictionary_encode(),
    "numbered": pa.array([7, 7, None]).dictionary_encode(),
    "runs": pa.RunEndEncodedArray.from_arrays([2, 3], ["a", None]),
    "large_list": pa.array(numbers, pa.large_list(pa.int8())),
    "list_view": pa.array(numbers, pa.list_view(pa.int8())),
    "large_list_view": pa.array(numbers, pa.large_list_view(pa.int8())),
    "date64": pa.array([dt.date.min, dt.date.max, None], pa.date64()),
    "seconds": pa.array([dt.time.min, dt.time(23, 59, 59), None], pa.time32("s")),
    "milliseconds": pa.array([dt.time.min, dt.time(23, 59, 59, 999000), None], pa.time32("ms")),
    "utc": pa.array([moment, moment, None], pa.timestamp("us", "UTC")),
    "nothing": pa.nulls(3),
    "uuid": pa.array([uuid.UUID(int=0).bytes, uuid.UUID(int=2**128 - 1).bytes, None], pa.uuid()),
    "json": pa.array(['{"a":1}', "[]", None], pa.json_()),
    "bool8": pa.ExtensionArray.from_storage(pa.bool8(), pa.array([0, 1, None], pa.int8())),
    "tensor": pa.ExtensionArray.from_storage(pa.fixed_shape_tensor(pa.int8(), [1, 2]), pa.array([[1, 2], [3, 4], None], pa.list_(pa.int8(), 2))),
}
noted = {
    "zoned": pa.array([moment, moment, None], pa.timestamp("s", "Asia/Tokyo")),
    "offset": pa.array([moment, moment, None], pa.timestamp("ms", "+05:30")),
    "wide": pa.array([Decimal("1.50"), Decimal("-2.25"), None], pa.decimal256(39, 2)),
    "wide_list": pa.array([[Decimal("1.50")], [], None], pa.list_(pa.decimal256(60, 2))),
    "nanoseconds": pa.array([1000, -1000, None], pa.timestamp("ns", "UTC")),
}
durations = pa.array([0, 86_400_001, None], pa.duration("ms"))
save(pa.table({**same, **noted, "duration": durations}), "types.arrow")
for path in "out.parquet", "out.arrow":
    done = millrace("SELECT * REPLACE (epoch_ms(duration) AS duration) FROM input", "types.arrow", "-o", path)
    table = load(path)
    for name, values in {**same, **noted, "duration": durations.cast(pa.int64())}.items():
        expect(f"{name} in {path}", table[name].to_pylist(), values.to_pylist())
        named = re.search(rf'(?m)the column "{name}"|likewise for (.*, )?{name}(,|$)', done.stderr)
        expect(f"a note about {name} in {path}", bool(named), name in noted)

# DuckDB alone misreads these, as an input and as a table.
pq.write_table(pa.table({"n": [1, 2, 3], "wide": noted["wide"], "wide_list": noted["wide_list"]}), "wide.parquet")
for query in "FROM input", "SELECT w.* FROM input JOIN 'wide.parquet' w USING (n) ORDER BY n":
    expect(query, millrace(query, "wide.parquet").stdout, "n,wide,wide_list\n1,1.5,[1.5]\n2,-2.25,[]\n3,,\n")
pq.write_table(pa.table({"x": [3.0, float("nan"), 3.0]}), "nan.parquet")
expect("NaN in pyarrow's file", millrace("SELECT count(*) AS n FROM input WHERE x != 3", "nan.parquet").stdout, "n\n1\n")

# Parquet lacks these types, so pyarrow and pandas record them in the metadata. The table's notes name it.
fields = [pa.field("n", pa.int64(), metadata={"unit": "kg"}), ("took", durations.type), ("zoned", noted["zoned"].type), ("tensor", same["tensor"].type)]
tensors = pa.ExtensionArray.from_storage(same["tensor"].type, pa.array([[1, 2]] * 3, pa.list_(pa.int8(), 2)))
pq.write_table(pa.table([[1, 2, 3], durations, noted["zoned"], tensors], pa.schema(fields, {"pandas": "{}"})), "pandas.parquet")
told = millrace("FROM input JOIN 'pandas.parquet' USING (n)", "n.csv", "-o", "joined.parquet").stderr
for note in '"took" is a duration', '"zoned" has the time zone', 'not copied: "unit" of the column "n" (the table':
    expect(f"{note} in {told}", note in told, True)
for path in "out.arrow", "joined.parquet":
    expect(f"the tensor in {path}", load(path)["tensor"].type, same["tensor"].type)
expect("metadata in a table", "metadata" in millrace("FROM input", "pandas.parquet", "--output-format=table").stderr, False)

# Other programs keep Millrace's metadata when they change a column's type, or its folder.
marks = {"a": (1.5, "HUGEINT"), "b": (5, "BIT"), "c": ("y", "ENUM('x')) AS c, 1 AS d --")}
fields = [pa.field(name, pa.scalar(value).type, metadata={"millrace.type": mark}) for name, (value, mark) in marks.items()]
stale = pa.table([[value] for value, _ in marks.values()], pa.schema(fields, {"millrace.folders": '{"k": "INTEGER"}'}))
os.mkdir("k=2.5")
pq.write_table(stale, "k=2.5/a.parquet")
save(stale, "k=2.5/a.arrow")
for path in "k=2.5/a.parquet", "k=2.5/a.arrow":
    expect(path, millrace("FROM input", path).stdout, "a,b,c,k\n1.5,5,y,2.5\n")

millrace("SELECT n, ['é /', '=', NULL][n] AS k, [3, 'nan'::DOUBLE, 3][n] AS x FROM input", "n.csv", "-o", "folders/", "--output-format=parquet", "--partition-by=k")
want = {"n": [1, 2, 3], "k": ["é /", "=", None]}
expect("folders in Polars", pl.scan_parquet("folders/").select("n", "k").sort("n").collect().to_dict(as_series=False), want)
expect("folders in pyarrow", pa.dataset.dataset("folders", partitioning="hive").to_table(["n", "k"]).sort_by("n").to_pydict(), want)

want = {"text": ['a,"b"\n é', "", None], "number": [2**63 - 1, -(2**63), None], "float": [5e-324, 1.7976931348623157e308, None], "flag": [True, False, None]}
save(pa.table(want), "plain.arrow")
millrace("FROM input", "plain.arrow", "-o", "out.csv")
millrace("FROM input", "plain.arrow", "-o", "out.json")
quoted = pa.csv.ConvertOptions(strings_can_be_null=True, quoted_strings_can_be_null=False)
expect("CSV in pyarrow", pa.csv.read_csv("out.csv", convert_options=quoted).to_pydict(), want)
expect("CSV in Polars", pl.read_csv("out.csv").to_dict(as_series=False), want)
expect("JSON in pyarrow", pa.json.read_json("out.json").to_pydict(), want)
expect("JSON in Polars", pl.read_ndjson("out.json").to_dict(as_series=False), want)

sys.exit("\n".join(faults) or None)
