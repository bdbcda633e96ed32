"""Makes tables in the working directory (make), or compares Millrace's results with other readers' (compare).

`make` stores each table's rows in expected.duckdb, once DuckDB's extension and a second reader agree on them.
"""

import datetime as dt
import json
import random
import shutil
import struct
import sys
import uuid
import zlib
from decimal import Decimal
from importlib.resources import files as package_files
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

db = duckdb.connect("expected.duckdb")
db.execute("SET TimeZone = 'UTC'")
tables = Path("tables").absolute()

# DuckDB's extension gives NULL for a partition column with a physical name. Spark's answer counts.
MISREAD = {"delta_renamed": "the part", "delta_ids": "the part"}
# It finds neither the imported files nor the deletion vectors of a moved Iceberg table.
UNREAD = {"iceberg_evolved", "iceberg_vectors"}


def difference(got, want):
    """Describes how two queries differ; None if they have the same rows."""
    for a, b, what in [(got, want, "extra"), (want, got, "missing")]:
        rows = db.execute(f"SELECT t::VARCHAR FROM (({a}) EXCEPT ALL ({b})) t").fetchall()
        if rows:
            return f"{len(rows)} {what} rows, such as {rows[0][0][:500]}"
    return None


def expect(name, kind, second):
    """Stores a table's rows, which a second reader gives, in the types of DuckDB's extension."""
    codec = "gzip" if any((tables / name).glob("metadata/*.gz.metadata.json")) else "none"
    options = f", allow_moved_paths = true, metadata_compression_codec = '{codec}'" if kind == "iceberg" else ""
    scan = f"{kind}_scan('{tables / name}'{options})"
    db.execute(f"CREATE TABLE {name} AS FROM {scan} LIMIT 0")
    db.register("second", second)
    db.execute(f"INSERT INTO {name} BY NAME FROM second")
    if name in UNREAD:
        return
    columns = f'* EXCLUDE "{MISREAD[name]}"' if name in MISREAD else "*"
    disagreement = difference(f"SELECT {columns} FROM {scan}", f"SELECT {columns} FROM {name}")
    assert not disagreement, f"{name}: DuckDB's extension has {disagreement}"


def by_deltalake(name):
    from deltalake import DeltaTable, QueryBuilder

    return pa.table(QueryBuilder().register("t", DeltaTable(tables / name)).execute("SELECT * FROM t").read_all())


def make_partitioned():
    """Partition values of many types, an added column and member, a checkpoint, and rewritten files."""
    from deltalake import DeltaTable, write_deltalake

    def rows(ids, grown):
        return pa.Table.from_pylist([
            {
                "id": i,
                "place": [None, "a/b é", "x+y%20", "it's"][i % 4],
                "day": dt.date(2026, 1, 1 + i % 2),
                "at": dt.datetime(2026, 1, 1, i % 2, 2, 3, 456789, dt.timezone.utc),
                "paid": i % 2 == 0,
                "price": 100 + Decimal(i) / 4,
                "local": dt.datetime(1999, 12, 31, 23, i % 60),
                "raw": bytes([i % 256, 0]),
                "tags": ["t"] * (i % 3),
                "owner": {"name": f"n{i}", **({"age": i} if grown else {})},
                "grid": [[{"x": i, **({"y": -i} if grown else {})}, None], None],
                **({"added": i / 2} if grown else {}),
            }
            for i in ids
        ])  # fmt: skip

    path = tables / "partitioned"
    write_deltalake(path, rows(range(40), False), partition_by=["place", "day", "at", "paid"])
    DeltaTable(path).delete("id = 8 OR id = 13")
    DeltaTable(path).create_checkpoint()
    write_deltalake(path, rows(range(40, 80), True), mode="append", schema_mode="merge")
    expect("partitioned", "delta", by_deltalake("partitioned"))


def make_evolved():
    """Swapped, renamed, dropped and added fields at every depth, wider types, and changed partitions."""
    from pyiceberg import types as t
    from pyiceberg.catalog.sql import SqlCatalog
    from pyiceberg.schema import Schema

    def field(name, typ):
        return t.NestedField(random.getrandbits(30), name, typ)

    def point():
        return t.StructType(field("x", t.IntegerType()), field("y", t.IntegerType()), field("z", t.StringType()))

    catalog = SqlCatalog("test", uri="sqlite:///:memory:")
    catalog.create_namespace("test")
    schema = Schema(
        field("id", t.IntegerType()), field("a", t.LongType()), field("b", t.LongType()), field("again", t.LongType()),
        field("shop", t.StringType()), field("ratio", t.FloatType()), field("price", t.DecimalType(5, 2)), field("at", t.TimestamptzType()),
        field("point", point()), field("path", t.ListType(1, point(), False)), field("named", t.MapType(2, t.StringType(), 3, point(), False)),
        field("flat", point()),
    )  # fmt: skip
    table = catalog.create_table("test.evolved", schema, location=str(tables / "evolved"))

    def append(ids):
        def row(i):
            p = None if i % 5 == 0 else {"x": i, "y": -i, "z": f"z{i}", "w": i % 2 == 0}
            at = dt.datetime(2026, 1, 1, 0, i, tzinfo=dt.timezone.utc)
            nested = {"point": p, "path": None if i % 7 == 0 else [p, None][: i % 3], "named": None if i % 4 == 0 else {"k": p}, "flat": p}
            return {"id": i, "a": i, "b": 1000 + i, "again": i, "shop": [None, "s/1"][i % 2], "ratio": i / 3, "price": Decimal(i) / 4, "at": at, **nested}

        table.append(pa.Table.from_pylist([row(i) for i in ids], table.schema().as_arrow()))

    def rename(old, new):
        with table.update_schema() as change:
            change.rename_column(old, new)

    append(range(20))
    with table.update_spec() as spec:
        spec.add_identity("shop")
    append(range(20, 40))
    points = [("point",), ("path", "element"), ("named", "value")]
    for parent, first, second in [((), "a", "b"), *((parent, "x", "y") for parent in points)]:
        for old, new in [(first, "swap"), (second, first), ("swap", second)]:
            rename((*parent, old), new)
    with table.update_schema() as change:
        change.delete_column("again").delete_column(("point", "z")).delete_column(("named", "value", "z")).delete_column(("flat", "z"))
        change.update_column("id", t.LongType()).update_column("ratio", t.DoubleType()).update_column("price", t.DecimalType(20, 2))
    with table.update_schema() as change:
        change.add_column("again", t.LongType()).add_column(("point", "z"), t.StringType()).add_column(("path", "element", "w"), t.BooleanType())
    append(range(40, 60))
    current = Path(table.metadata_location)
    shutil.copy(current, current.with_name("v1.metadata.json"))
    current.with_name("version-hint.text").write_text("1")
    expect("evolved", "iceberg", table.scan().to_arrow())


def deletion_vector(folder, rows):
    """Stores the numbers of deleted rows, and returns their entry for Delta's log."""
    from pyroaring import BitMap

    data, name = struct.pack("<IQI", 1681511377, 1, 0) + BitMap(rows).serialize(), uuid.uuid4()
    (folder / f"deletion_vector_{name}.bin").write_bytes(struct.pack(">BI", 1, len(data)) + data + struct.pack(">I", zlib.crc32(data)))
    digits = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
    z85 = "".join(digits[word // 85**k % 85] for word in struct.unpack(">4I", name.bytes) for k in range(4, -1, -1))
    return {"storageType": "u", "pathOrInlineDv": z85, "offset": 1, "sizeInBytes": len(data), "cardinality": len(rows)}


def make_sparse():
    """Deleted rows in a file of several excerpts, beside files with none, with only such rows, and without statistics.

    The files are written as Spark would, with INT96. The second reader is the list of rows that they are made of.
    """
    folder, chance, kept, actions, first = tables / "sparse", random.Random(1), [], [], 0
    (folder / "_delta_log").mkdir(parents=True)
    for n, (size, share) in enumerate([(50, 0.3), (9, 0), (12_000, 0.1), (5, 1), (30, 0.5), (20, 0.2)]):
        ids, first = range(first, first + size), first + size
        deleted = {i for i in range(size) if chance.random() < share} | set(range(2000, min(size, 3100)))
        rows = pa.table({
            "id": ids,
            "number": ["deleted" if i in deleted else str(i) for i in range(size)],
            "at": [dt.datetime(2026, 1, 1, tzinfo=dt.timezone.utc) + dt.timedelta(minutes=i) for i in ids],
            "filler": [chance.randbytes(1000) for _ in ids],
        })  # fmt: skip
        pq.write_table(rows, folder / f"{n}.parquet", row_group_size=500, use_deprecated_int96_timestamps=True, store_schema=False)
        kept.append(rows.filter([i not in deleted for i in range(size)]))
        add = {"path": f"{n}.parquet", "size": (folder / f"{n}.parquet").stat().st_size, "partitionValues": {}, "modificationTime": 0, "dataChange": True}
        if deleted:
            add |= {"deletionVector": deletion_vector(folder, deleted), "stats": json.dumps({"numRecords": size})}
        actions.append({"add": add})
    types = {"id": "long", "number": "string", "at": "timestamp", "filler": "binary"}
    schema = {"type": "struct", "fields": [{"name": name, "type": typ, "nullable": True, "metadata": {}} for name, typ in types.items()]}
    about = {"id": str(uuid.uuid4()), "format": {"provider": "parquet", "options": {}}, "partitionColumns": [], "configuration": {}}
    features = {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": ["deletionVectors"], "writerFeatures": ["deletionVectors"]}
    actions = [{"protocol": features}, {"metaData": {**about, "schemaString": json.dumps(schema)}}, *actions]
    (folder / f"_delta_log/{0:020}.json").write_text("\n".join(map(json.dumps, actions)))
    expect("sparse", "delta", pa.concat_tables(kept))


def make_hiding():
    """Columns with the names of DuckDB's virtual ones."""
    from deltalake import write_deltalake

    for i in range(2):
        write_deltalake(tables / "hiding", pa.table({"id": [i, i + 2], "file_index": [7, 8], "shop": ["a", "b"]}), mode="append", partition_by=["shop"])
    expect("hiding", "delta", by_deltalake("hiding"))


def copy_sparks(kind):
    """The tables that Spark has made, with its answers beside them."""
    for answer in Path(__file__).parent.glob(f"../../../engine/connectors/lakehouse/{kind}/testdata/*.parquet"):
        shutil.copytree(answer.with_suffix(""), tables / f"{kind}_{answer.stem}")
        expect(f"{kind}_{answer.stem}", kind, pq.read_table(answer))


def make():
    for name in ["avro", "delta", "iceberg"]:
        db.load_extension(f"{package_files('duckdb_extension_' + name)}/extensions/v{duckdb.__version__}/{name}.duckdb_extension")
    make_partitioned()
    make_evolved()
    make_sparse()
    make_hiding()
    copy_sparks("delta")
    copy_sparks("iceberg")


def compare(*results):
    """Prints the results that differ. Each is a Parquet file, and then the query that should give its rows."""
    for path, query in zip(results[::2], results[1::2]):
        got, want = ([column[:2] for column in db.execute(f"DESCRIBE {q}").fetchall()] for q in [f"FROM '{path}'", query])
        wrong = f"the columns are {got}, and not {want}" if got != want else difference(f"FROM '{path}'", query)
        if wrong or not db.execute(f"SELECT 1 FROM ({query})").fetchone():
            print(f"{path}, {query}: {wrong or 'there are no rows to compare'}")


{"make": make, "compare": compare}[sys.argv[1]](*sys.argv[2:])
