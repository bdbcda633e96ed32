"""Makes the tables of the benchmark (make FOLDER ROWS FILES), or queries one with DuckDB (delta|iceberg QUERY)."""

import json
import os
import shutil
import sys
from importlib.resources import files as package_files
from pathlib import Path

import duckdb

DAYS = 16


def run_query(kind, query):
    db = duckdb.connect()
    for name in {"delta": ["delta"], "iceberg": ["avro", "iceberg"]}[kind]:
        db.load_extension(f"{package_files('duckdb_extension_' + name)}/extensions/v{duckdb.__version__}/{name}.duckdb_extension")
    db.execute(f"COPY ({query}) TO '/dev/stdout' (FORMAT csv, USE_TMP_FILE false)")


def orders(day, rows):
    columns = f"{day * rows} + i AS id, 'shop-' || hash(i, {day}) % 200 AS shop, (hash(i) % 100000)::BIGINT AS amount, {day}::BIGINT AS day"
    return duckdb.sql(f"SELECT {columns} FROM range({rows}) t(i)").to_arrow_table()


def create_iceberg_table(folder):
    from pyiceberg.catalog.sql import SqlCatalog

    catalog = SqlCatalog("bench", uri="sqlite:///:memory:")
    catalog.create_namespace("bench")
    table = catalog.create_table("bench.orders", orders(0, 1).schema, location=str(folder))
    with table.update_spec() as spec:
        spec.add_identity("day")
    return table


def write_version_hint(table):
    """Lets readers find the current version from the table's folder, without a catalog."""
    current = Path(table.metadata_location)
    shutil.copy(current, current.with_name("v1.metadata.json"))
    current.with_name("version-hint.text").write_text("1")


def make_large_tables(folder, rows):
    from deltalake import write_deltalake

    iceberg = create_iceberg_table(folder / "iceberg")
    for day in range(DAYS):
        part = orders(day, rows // DAYS)
        write_deltalake(folder / "delta", part, mode="append", partition_by=["day"])
        iceberg.append(part)
    write_version_hint(iceberg)
    shutil.copytree(folder / "delta", folder / "delta-plain", copy_function=os.link, ignore=shutil.ignore_patterns("_delta_log"))
    shutil.copytree(folder / "iceberg/data", folder / "iceberg-plain", copy_function=os.link)


def write_copies(first, count):
    """Writes count - 1 copies of a data file into its folder, and yields their paths."""
    content = first.read_bytes()
    for i in range(1, count):
        path = first.with_name(f"copy-{i:07}.parquet")
        path.write_bytes(content)
        yield path


def make_many_file_tables(folder, count):
    from deltalake import DeltaTable, write_deltalake
    from pyiceberg.manifest import DataFile

    delta = folder / "delta-many"
    write_deltalake(delta, orders(0, 10), partition_by=["day"])
    add = next(a["add"] for a in map(json.loads, (delta / f"_delta_log/{0:020}.json").read_text().splitlines()) if "add" in a)
    adds = ({"add": {**add, "path": str(path.relative_to(delta))}} for path in write_copies(delta / add["path"], count))
    (delta / f"_delta_log/{1:020}.json").write_text("\n".join(map(json.dumps, adds)))
    DeltaTable(delta).create_checkpoint()

    table = create_iceberg_table(folder / "iceberg-many")
    table.append(orders(0, 10))
    first = next(iter(table.scan().plan_files())).file
    names = "content file_format partition record_count file_size_in_bytes null_value_counts lower_bounds upper_bounds".split()
    with table.transaction() as change, change.update_snapshot().fast_append() as append:
        for path in write_copies(Path(first.file_path), count):
            append.append_data_file(DataFile.from_args(file_path=str(path), **{name: getattr(first, name) for name in names}))
    write_version_hint(table)


def make(folder, rows, count):
    if not (folder / "complete").exists():
        shutil.rmtree(folder, ignore_errors=True)
        make_large_tables(folder, rows)
        make_many_file_tables(folder, count)
        (folder / "complete").touch()


if sys.argv[1] == "make":
    make(Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
else:
    run_query(*sys.argv[1:])
