"""Gives an Iceberg table a random history, and compares Millrace with pyiceberg at every version.

Usage: iceberg_history.py PROGRAM SEED..., in an empty folder.
"""

import datetime as dt
import json
import random
import shutil
import subprocess
import sys
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg import transforms, types
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.schema import Schema

# These stay, so that filters and partitions can use them. The other columns come and go.
LASTING = {"id": types.IntegerType(), "shop": types.StringType(), "at": types.TimestamptzType(), "price": types.DecimalType(6, 2)}
PARTITIONS = [
    ("shop", transforms.IdentityTransform()),
    ("at", transforms.DayTransform()),
    ("id", transforms.TruncateTransform(7)),
    ("price", transforms.BucketTransform(2)),
]
FILTERS = {
    "id >= 9 AND id < 16": lambda r: 9 <= r["id"] < 16,
    "shop IS NULL": lambda r: r["shop"] is None,
    "shop > 'a shop with a long name' AND price < 0": lambda r: (r["shop"] or "") > "a shop with a long name" and r["price"] < 0,
    "\"at\" < TIMESTAMPTZ '1970-01-02 00:00:00+00'": lambda r: r["at"] < dt.datetime(1970, 1, 2, tzinfo=dt.timezone.utc),
}


class History:
    def __init__(self, program, seed):
        self.program, self.chance, self.folder = program, random.Random(seed), Path(f"table{seed}").absolute()
        self.steps, self.next_id, self.compactions = [f"seed {seed}"], 0, set()
        self.new_ids, self.removed_rows, self.bookmarks, self.results = set(), False, 0, 0
        point = types.StructType(types.NestedField(11, "x", types.IntegerType()), types.NestedField(12, "y", types.IntegerType()))
        columns = {**LASTING, "point": point, "c0": types.IntegerType()}
        catalog = SqlCatalog("test", uri="sqlite:///:memory:")
        catalog.create_namespace("test")
        self.table = catalog.create_table(
            "test.t",
            Schema(*(types.NestedField(i + 1, name, t) for i, (name, t) in enumerate(columns.items()))),
            location=str(self.folder),
            properties={
                "format-version": str(1 + seed % 2),
                "commit.manifest-merge.enabled": str(seed % 3 == 0),
                "commit.manifest.min-count-to-merge": "2",
                "write.metadata.metrics.default": self.chance.choice(["truncate(16)", "counts"]),
            },
        )

    def value(self, field):
        if field.name == "id":
            return self.next_id
        if field.name == "at":
            return dt.datetime(1970, 1, 1, tzinfo=dt.timezone.utc) + dt.timedelta(hours=self.chance.randrange(-24, 49, 12))
        if field.name == "price":
            return Decimal(self.chance.randrange(-300, 300)) / 100
        if field.name == "shop":
            return self.chance.choice([None, "a/b é", "a shop with a long name", "a shop with a long name too"])
        if field.name == "point":
            return {member.name: self.value(member) for member in field.field_type.fields}
        return self.chance.choice([None, self.chance.randrange(1000)])

    def arrow(self, rows):
        return pa.Table.from_pylist(rows, self.table.schema().as_arrow())

    def append(self):
        rows = []
        for _ in range(self.chance.randrange(1, 8)):
            rows.append({f.name: self.value(f) for f in self.table.schema().fields})
            self.new_ids.add(self.next_id)
            self.next_id += 1
        self.table.append(self.arrow(rows))

    def delete(self):
        if ids := [r["id"] for r in self.rows()]:
            first = self.chance.choice(ids)
            self.table.delete(f"id >= {first} AND id < {first + 3}")
            self.removed_rows = True

    def compact(self):
        """pyiceberg can't compact. It overwrites the files with the same rows, and publish renames the operation."""
        from pyiceberg.io.pyarrow import _dataframe_to_data_files

        if rows := self.rows():
            with self.table.transaction() as change, change.update_snapshot().overwrite() as files:
                for task in self.table.scan().plan_files():
                    files.delete_data_file(task.file)
                for file in _dataframe_to_data_files(self.table.metadata, self.arrow(rows), self.table.io):
                    files.append_data_file(file)
            self.compactions.add(self.table.current_snapshot().snapshot_id)

    def change_schema(self):
        """Names come from a small set, so a new field often has the name of an earlier one."""
        schema = self.table.schema()
        parent = self.chance.choice([(), ("point",)])
        fields = schema.find_type("point").fields if parent else schema.fields
        taken = [f.name for f in fields if f.name not in [*LASTING, "point"]]
        old, new = self.chance.choice(taken), self.chance.choice(sorted({"c0", "c1", "x", "y"} - set(taken)))
        with self.table.update_schema() as change:
            if len(taken) == 3 or (len(taken) == 2 and self.chance.random() < 0.5):
                change.delete_column((*parent, old))
            elif self.chance.random() < 0.5:
                change.add_column((*parent, new), types.IntegerType())
            else:
                change.rename_column((*parent, old), new)

    def widen(self):
        with self.table.update_schema() as change:
            change.update_column("id", types.LongType()).update_column("price", types.DecimalType(20, 2))

    def change_partitions(self):
        i = self.chance.randrange(len(PARTITIONS))
        column, transform = PARTITIONS[i]
        source = self.table.schema().find_field(column).field_id
        same = [f for f in self.table.spec().fields if (f.source_id, f.transform) == (source, transform)]
        with self.table.update_spec() as change:
            if not same:
                change.add_field(column, transform, f"p{i}")
            elif self.table.format_version > 1:  # pyiceberg can't write the void fields that version 1 keeps
                change.remove_field(same[0].name)

    def upgrade(self):
        with self.table.transaction() as change:
            change.upgrade_table_version(2)

    def rows(self, snapshot=None):
        return sorted(self.table.scan(snapshot_id=snapshot).to_arrow().to_pylist(), key=lambda r: r["id"])

    def publish(self):
        metadata = json.loads(Path(self.table.metadata_location).read_text())
        for snapshot in metadata.get("snapshots", []):
            if snapshot["snapshot-id"] in self.compactions:
                snapshot["summary"]["operation"] = "replace"
        (self.folder / f"metadata/v{len(self.steps)}.metadata.json").write_text(json.dumps(metadata))
        (self.folder / "metadata/version-hint.text").write_text(str(len(self.steps)))

    def run(self, *args):
        return subprocess.run([self.program, "run", *args], capture_output=True, text=True, check=False)

    def expect(self, query, want):
        self.results += 1
        path = f"{self.folder}-{self.results}.parquet"
        ended = self.run(query, "-o", path)
        assert ended.returncode == 0, (self.steps, query, ended.stderr)
        got = sorted(pq.read_table(path).to_pylist(), key=lambda r: r["id"])
        assert got == want, (self.steps, query, got, want)

    def check_incremental(self):
        output = Path(f"{self.folder}-ids{self.bookmarks}")

        def ids():
            return sorted(int(line) for file in output.glob("*.csv") for line in file.read_text().split()[1:])

        before = ids()
        ended = self.run("--incremental", f"SELECT id FROM '{self.folder}'", "-o", f"{output}/", "--output-format", "csv")
        if self.removed_rows and before:
            assert ended.returncode != 0 and "updates or deletes rows" in ended.stderr, (self.steps, ended.stderr)
            shutil.rmtree(output)
            self.bookmarks += 1
            return self.check_incremental()
        want = sorted([*before, *self.new_ids]) if before else [r["id"] for r in self.rows()]
        assert ended.returncode == 0 and ids() == want, (self.steps, ended.stderr, ids(), want)
        self.new_ids, self.removed_rows = set(), False

    def live(self):
        steps = 4 * [self.append] + 2 * [self.change_schema, self.change_partitions] + [self.delete, self.compact, self.widen, self.upgrade]
        self.chance.shuffle(steps)
        for step in [self.append, *steps]:
            self.steps.append(step.__name__)
            step()
            self.publish()
            if step in (self.change_schema, self.widen):  # these make no snapshot
                self.expect(f"FROM '{self.folder}'", self.rows())
            elif self.chance.random() < 0.4:
                self.check_incremental()
        self.check_incremental()
        for snapshot in self.table.snapshots():
            self.expect(f"FROM '{self.folder}' AT (VERSION => {snapshot.snapshot_id})", self.rows(snapshot.snapshot_id))
        for condition, holds in FILTERS.items():
            self.expect(f"FROM '{self.folder}' WHERE {condition}", list(filter(holds, self.rows())))


for seed in sys.argv[2:]:
    History(sys.argv[1], int(seed)).live()
