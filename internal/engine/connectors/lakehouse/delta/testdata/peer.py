"""Changes and reads Delta tables with deltalake and DuckDB. Each line of the input is a call, in JSON."""

import datetime
import decimal
import functools
import itertools
import json
import os
import random
import sys
import traceback
from collections import Counter
from pathlib import Path

import deltalake
import duckdb
import duckdb_extension_delta
import pyarrow as pa
import pyarrow.parquet as pq

db = duckdb.connect(config={"threads": 1})
db.execute("SET TimeZone = 'Asia/Kolkata'")  # no value may depend on it
db.load_extension(str(next(Path(duckdb_extension_delta.__path__[0]).rglob("delta.duckdb_extension"))))

MOMENT = datetime.datetime(2026, 1, 2, 3, 4, 5, 678901)
TIMES = [MOMENT, datetime.datetime(1969, 12, 31, 23, 59, 59, 999999), datetime.datetime(2026, 1, 1)]
COLUMNS = {
    "text": (pa.string(), ["a", "a/b é+%20", "z" * 31 + "😀" * 10, "NULL", 'a"b:c']),
    "n": (pa.int32(), [-(2**31), 0, 7]),
    "day": (pa.date32(), [datetime.date(1969, 12, 31), MOMENT.date()]),
    "flag": (pa.bool_(), [False, True]),
    "at": (pa.timestamp("us", "UTC"), TIMES),
    "local": (pa.timestamp("us"), TIMES),
    "x": (pa.float64(), [-0.0, 0.1, 1e300, float("nan"), float("-inf")]),
    "f": (pa.float32(), [0.7, -1e-30]),
    "price": (pa.decimal128(9, 2), [decimal.Decimal(d) for d in ["0.07", "-1234567.89", "1.10"]]),
    "big": (pa.decimal128(38, 10), [decimal.Decimal(d) for d in ["12345678901234567.0123456789", "0.0000000001"]]),
}
PARTITIONINGS = [["text"], [], ["day", "flag"], ["at"], ["n", "local"]]
ids = itertools.count()
expected = None  # the IDs after Millrace's next commit


def new_rows(names):
    count = random.randint(1, 5)
    columns = {"id": pa.array(itertools.islice(ids, count), pa.int64())}
    for name in names:
        if name != "id":
            kind, values = COLUMNS[name]
            columns[name] = pa.array(random.choices([*values, None], k=count), kind)
    return pa.table(columns)


def names_of(table):
    return [field.name for field in table.schema().fields]


def create(folder, seed):
    random.seed(seed)
    partition_by = PARTITIONINGS[seed % len(PARTITIONINGS)]
    names = sorted({*partition_by, "local", *random.sample(sorted(COLUMNS), 4)})
    settings = {"delta.checkpointInterval": str(random.choice([2, 5]))}
    deltalake.write_deltalake(folder, new_rows(names), partition_by=partition_by, configuration=settings)


def change(folder):
    table = deltalake.DeltaTable(folder)
    names, some = names_of(table), f"id % 3 = {random.randrange(3)}"
    match random.choice(["append"] * 3 + ["compact", "widen"] * 2 + ["delete", "update", "overwrite", "checkpoint"]):
        case "append":
            deltalake.write_deltalake(table, new_rows(names), mode="append")
        case "widen":
            more = [name for name in COLUMNS if name not in names][:1]
            deltalake.write_deltalake(table, new_rows(names + more), mode="append", schema_mode="merge")
        case "overwrite":
            kept = [name for name in names if name != "x"]
            partition_by = table.metadata().partition_columns
            deltalake.write_deltalake(table, new_rows(kept), mode="overwrite", schema_mode="overwrite", partition_by=partition_by)
        case "compact":
            table.optimize.compact()
        case "delete":
            table.delete(some)
        case "update":
            table.update({"id": "id + 1000000"}, predicate=some)
        case "checkpoint":
            table.create_checkpoint()


def write_files(folder, replaces):
    """Writes new files as a sink would, and returns them as lake.File has them."""
    global expected
    table = deltalake.DeltaTable(folder)
    rows, old, partition_by = new_rows(names_of(table)), rows_of(folder), table.metadata().partition_columns
    db.register("rows", rows)
    db.register("old", old)
    same = " AND ".join(["true"] + [f'old."{name}" IS NOT DISTINCT FROM rows."{name}"' for name in partition_by])
    kept = ["true", f"NOT EXISTS (FROM rows WHERE {same})", "false"][replaces]
    expected = db.sql(f"SELECT id FROM old WHERE {kept} UNION ALL SELECT id FROM rows ORDER BY id").fetchall()
    files = []
    for i, texts in enumerate(db.sql("SELECT COLUMNS(*)::VARCHAR FROM rows").to_arrow_table().to_pylist()):
        path = Path(folder, "a=b%20 é+~!$&'()*,;@", f"{texts['id']}.parquet")
        path.parent.mkdir(exist_ok=True)
        pq.write_table(rows.slice(i, 1).drop_columns(partition_by), path)
        bounds = {name: {"Min": text, "Max": text, "NullCount": int(text is None)} for name, text in texts.items()}
        values = {name: texts[name] for name in partition_by}
        files.append({"Path": str(path), "SizeBytes": path.stat().st_size, "RowCount": 1, "PartitionValues": values, "BoundsByColumn": bounds})
    return files


def check_commit(folder):
    found = sorted((id,) for id in rows_of(folder)["id"].to_pylist())
    assert found == expected, f"after Millrace's commit, deltalake reads the IDs {found}, want {expected}"


def check_txn(folder, writer, epoch):
    found = deltalake.DeltaTable(folder).transaction_version(writer)
    assert found == (epoch if epoch >= 0 else None), f"deltalake reads the epoch {found}, but Millrace last committed {epoch}"


def rows_of(folder, version=None):
    return rows_at(folder, deltalake.DeltaTable(folder).version() if version is None else version)


@functools.cache
def rows_at(folder, version):
    table = deltalake.DeltaTable(folder, version=version)
    return pa.table(deltalake.QueryBuilder().register("t", table).execute("SELECT * FROM t").read_all())


def plain_columns(reading):
    return [column for column in reading["snapshot"]["Columns"] if not column["Children"]]


def as_texts(reading, source):
    """Returns the rows of a source, as text. Nested columns are left to the tests of the whole binary."""
    columns = ", ".join(f'"{column["Name"]}"::VARCHAR' for column in plain_columns(reading))
    return Counter(db.sql(f"SELECT {columns} FROM {source}").fetchall())


def ours(reading):
    """Reads the files that Millrace has listed, and checks that their bounds enclose their values."""
    found = Counter()
    for file in reading["files"] or []:
        data = pq.ParquetFile(file["Path"], coerce_int96_timestamp_unit="us").read()
        assert file["RowCount"] in (-1, data.num_rows) and file["SizeBytes"] == os.path.getsize(file["Path"]), file
        db.register("data", data.append_column("row", pa.array(range(data.num_rows), pa.int64())))
        selected, checks = [], ["true"]
        for column in plain_columns(reading):
            name, kind, stored = column["Name"], column["Type"], (column["PhysicalNames"] or [column["Name"]])[0]
            value = f'"{stored}"' if stored in data.column_names else "NULL"
            if "ZONE" in kind and value != "NULL" and data.schema.field(stored).type.tz is None:
                value = f"timezone('UTC', {value})"  # Spark's INT96
            if name in (file["PartitionValues"] or {}):
                value = literal(file["PartitionValues"][name])
            selected.append(f'({value})::{kind} AS "{name}"')
            if bounds := (file["BoundsByColumn"] or {}).get(name):
                checks.append(f'min("{name}") < {literal(bounds["Min"])}::{kind} IS NOT TRUE')
                checks.append(f'max("{name}") > {literal(bounds["Max"])}::{kind} IS NOT TRUE')
                checks.append(f'{bounds["NullCount"]} IN (-1, count(*) - count("{name}"))')
        source = f"(SELECT {', '.join(selected)} FROM data WHERE row NOT IN {reading['deleted'].get(file['Path'], [])})"
        held = db.sql(f"SELECT count(*), {', '.join(checks)} FROM {source}").fetchone()[1:]
        assert all(held), ([check for check, ok in zip(checks, held) if not ok], file)
        found += as_texts(reading, source)
    return found


def literal(text):
    return "NULL" if text is None else "'" + text.replace("'", "''") + "'"


def assert_same(reading, found, source):
    wanted = as_texts(reading, source)
    assert found == wanted, f"version {reading['snapshot']['Version']} of {source}: extra {found - wanted}, missing {wanted - found}"
    assert [column["Name"] for column in reading["snapshot"]["Columns"]] == db.sql(f"FROM {source}").columns


def compare(reading, is_last):
    """Compares with deltalake. The last version is read anew, and also with DuckDB's extension."""
    if is_last:
        rows_at.cache_clear()
    folder, found = reading["snapshot"]["Folder"], ours(reading)
    db.register("theirs", rows_of(folder, reading["snapshot"]["Version"]))
    assert_same(reading, found, "theirs")
    if is_last:
        assert_same(reading, found, f"delta_scan({literal(folder)})")


def compare_with_file(reading, path):
    db.execute("SET TimeZone = 'UTC'")  # Spark's INT96 has no zone
    columns = ", ".join(f'"{c["Name"]}"' + ("" if c["Children"] else f'::{c["Type"]} AS "{c["Name"]}"') for c in reading["snapshot"]["Columns"])
    assert_same(reading, ours(reading), f"(SELECT {columns} FROM {literal(path)})")


def compare_appended(reading, after, is_refused):
    """Appended must refuse exactly if a version has lost a row. Otherwise it must give the new rows."""
    folder, last = reading["snapshot"]["Folder"], reading["snapshot"]["Version"]
    versions = [rows_of(folder, version) for version in range(after, last + 1)]
    present = [set(rows["id"].to_pylist()) for rows in versions]
    lost_rows = any(earlier - later for earlier, later in zip(present, present[1:]))
    assert is_refused == lost_rows, f"{is_refused=}, but {lost_rows=}: versions {after} to {last} contain the IDs {present}"
    if not is_refused:
        db.register("earlier", versions[0])
        db.register("later", versions[-1])
        assert_same(reading, ours(reading), "(FROM later ANTI JOIN earlier USING (id))")


if __name__ == "__main__":
    for line in sys.stdin:
        function, *arguments = json.loads(line)
        try:
            answer = {"Result": globals()[function](*arguments)}
        except BaseException:
            answer = {"Error": traceback.format_exc()}
        print(json.dumps(answer), flush=True)
