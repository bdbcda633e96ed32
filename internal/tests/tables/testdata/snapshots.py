"""Makes the tables of the tests of planning, and prints their versions and DuckDB's answers as JSON.

The arguments are the address of a REST catalog, and conditions on the table `facts`.
"""

import datetime as dt
import json
import sys
from decimal import Decimal

import duckdb
import pyarrow as pa
from deltalake import DeltaTable, write_deltalake
from pyiceberg.catalog.rest import RestCatalog

catalog = RestCatalog("test", uri="http://" + sys.argv[1])
catalog.create_namespace("shop")


def ids(*values):
    return pa.table({"id": pa.array(values, pa.int64())})


def facts(n):
    """Returns the rows of one file. No two files overlap in any column."""
    at = dt.datetime(2026, 1, 1 + n, 23, 30, 0, 999_999)
    return pa.table(
        {
            "id": [10 * n, 10 * n + 9],
            "day": pa.array([dt.date(2024 + n, 1, 1) if n < 3 else None] * 2, pa.date32()),
            "name": ["x" * 70 + str(n) if n == 2 else "abcd"[n] + "é", None if n == 1 else "abcd"[n]],
            "price": pa.array([Decimal(n) - Decimal("1.25"), Decimal(n) - Decimal("0.5")], pa.decimal128(9, 2)),
            "ratio": pa.array([n + 0.1, float("nan") if n == 0 else n + 0.2], pa.float32()),
            "seen": pa.array([at, at], pa.timestamp("us", "UTC")),
        }
    )


# The history of orders: three appends, a compaction in Delta, and a delete.
orders, snapshots = catalog.create_table("shop.orders", ids().schema), []
for rows in ids(1, 2), ids(3), ids(4):
    write_deltalake("orders", rows, mode="append")
    orders.append(rows)
    snapshots.append(str(orders.metadata.current_snapshot_id))
DeltaTable("orders").optimize.compact()
DeltaTable("orders").delete("id = 1")
orders.delete("id = 1")
snapshots.append(str(orders.metadata.current_snapshot_id))
write_deltalake("other", ids(7))
DeltaTable.create("empty", ids().schema)
catalog.create_table("shop.empty", ids().schema)

# Iceberg's first file is older than its partitioning.
table = catalog.create_table("shop.facts", facts(0).schema)
for n in range(4):
    write_deltalake("facts", facts(n), mode="append", partition_by=["day"])
    table.append(facts(n))
    if n == 0:
        with table.update_spec() as spec:
            spec.add_identity("day")

with open("warehouse/shop/orders/metadata/v1.metadata.json", "w") as file:
    file.write(orders.metadata.model_dump_json())

duckdb.sql("SET TimeZone = 'Asia/Tokyo'")
every = pa.concat_tables(map(facts, range(4)))
duckdb.sql("CREATE TABLE facts AS FROM every")
answers = [[str(id) for (id,) in duckdb.sql(f"SELECT id FROM facts WHERE {c} ORDER BY id").fetchall()] for c in sys.argv[2:]]
print(json.dumps({"snapshots": snapshots, "answers": answers}))
