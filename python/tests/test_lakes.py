"""Delta and Iceberg tables, as Ray Data, Daft and Polars name them."""

import datetime as dt
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

import millrace as mill


def ids(data: mill.Dataset) -> list[int]:
    return sorted(row["id"] for row in data)


def test_read_delta(tmp_path: Path) -> None:
    table = tmp_path / "a b"
    for id in 1, 2:
        write_deltalake(table, pa.table({"id": [id], "name": ["x"]}), mode="append")
    assert ids(mill.read(table).map(lambda row: {"id": -row["id"]})) == [-2, -1]
    assert list(mill.read_delta(table, version=0, columns=["id"])) == [{"id": 1}]
    assert ids(mill.scan_delta(table, version=dt.datetime(2999, 1, 1, tzinfo=dt.timezone.utc))) == [1, 2]
    first = mill.read_deltalake(DeltaTable(table, version=0))
    assert ids(mill.read_delta(table).join(first, on="id", how="anti")) == [2]


def test_read_iceberg() -> None:
    folder = Path(__file__).parents[2] / "internal/engine/connectors/lakehouse/iceberg/testdata"
    newest = max(folder.glob("positions/metadata/*.metadata.json"))
    table = SimpleNamespace(metadata_location=newest.as_uri())
    assert mill.read_iceberg(table).count() == mill.read_iceberg(newest).count() > 0
    with pytest.raises(mill.JobError, match="snapshot"):
        mill.read_iceberg(table, snapshot_id=1).count()


def test_write_takes_format_and_mode(tmp_path: Path) -> None:
    table, data = tmp_path / "table", mill.from_items([{"id": 1}])
    data.write(table, format="delta")
    data.write(table, mode="append")
    assert DeltaTable(table).version() == 1
    assert ids(mill.read(table)) == [1, 1]
    with pytest.raises(mill.JobError, match="use read_delta"):
        mill.read(table, version=0).count()  # type: ignore[call-arg]
