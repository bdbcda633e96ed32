"""Datasets, from the caller's side."""

import dataclasses
import datetime as dt
import tracemalloc
import uuid
from decimal import Decimal
from pathlib import Path

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import millrace as mill

DAY = dt.date(2026, 1, 31)
VALUES = {
    "-5::HUGEINT": -5,
    "-1.25::DECIMAL(9,2)": Decimal("-1.25"),
    "'b'::ENUM('a','b')": "b",
    f"'{uuid.UUID(int=7)}'::UUID": uuid.UUID(int=7),
    "'[1]'::JSON": [1],
    "INTERVAL 36 HOUR": dt.timedelta(hours=36),
    "DATE '2026-01-31'": DAY,
    "TIME '01:02:03'": dt.time(1, 2, 3),
    "TIMESTAMPTZ '2026-01-31 00:00:00Z'": dt.datetime(2026, 1, 31, tzinfo=dt.timezone.utc),
    "[1,2]::FLOAT[]": [1.0, 2.0],
    "[]::INT[]": [],
    "MAP {'a': [-1.5]}": {"a": [Decimal("-1.5")]},
    "{'a': [true, NULL]}": {"a": [True, None]},
    "'\\xFF'::BLOB": b"\xff",
}


def numbers(count):
    return mill.sql(f"SELECT range AS n FROM range({count})")


def test_types_and_nulls():
    columns = ", ".join(f"{value} AS c{i}" for i, value in enumerate(VALUES))
    data = mill.sql(f"SELECT {columns} UNION ALL BY NAME SELECT NULL AS c0 ORDER BY c0")
    assert [list(record.values()) for record in data] == [list(VALUES.values()), [None] * len(VALUES)]
    polars, pandas, (batch,) = data.to_polars(), data.to_pandas(), data.batches(2)
    assert (polars["c0"].dtype, polars["c0"].to_list()) == (pl.Int64, [-5, None])
    assert polars["c5"][0] == pandas["c5"][0] == dt.timedelta(hours=36)
    assert batch["c1"].tolist() == [Decimal("-1.25"), None]
    assert batch["c6"].tolist() == [DAY, None]


def test_empty_result_has_columns():
    empty = numbers(0)
    assert list(empty) == list(empty.batches(3)) == []
    assert list(empty.to_pandas()) == empty.to_polars().columns == empty.to_arrow().column_names == ["n"]


def test_with_column_keeps_the_columns_of_an_empty_input():
    none = mill.range(3).filter("id > 9")
    added = none.with_column("z", lambda _: 1)
    for data in (
        added,
        none.with_column("z", lambda batch: batch["id"], batch_size=2),
        mill.range(3).filter(lambda _: False).with_column("z", lambda _: 1),
    ):
        assert list(data.to_pandas()) == ["id", "z"], data
    assert list(mill.range(1).with_column("z", lambda _: 1).materialize()) == [{"id": 0, "z": 1}]
    other = [{"id": 1, "z": ["a"]}]
    assert list(added.union(other)) == list(mill.read(other).union(added)) == other
    assert list(added.materialize().sql("SELECT upper(z) FROM input")) == []


def test_frames_are_sources_and_tables():
    users = pd.DataFrame({"id": [1, 2], "name": pd.Categorical(["a", "b"])}).set_index("id")
    orders = pl.DataFrame({"id": [1, 2, 1], "price": [1, 2, 4], "shop": ["x", "y", "x"]})
    query = "SELECT name, sum(price * f) AS total FROM input NATURAL JOIN users, rates GROUP BY 1 ORDER BY 1"
    data = mill.read(orders).sql(query, tables={"users": users, "rates": [{"f": 2}]})
    assert list(data) == [{"name": "a", "total": 10}, {"name": "b", "total": 4}]


@pytest.mark.parametrize("consume", [list, pa.table, pl.DataFrame, lambda data: list(data.batches(7))])
def test_late_failure_raises_instead_of_truncating_result(consume):
    data = numbers(50).map(lambda r: {"x": 1 / (49 - r["n"])}, columns="x DOUBLE", retries=0)
    with pytest.raises(mill.JobError, match="ZeroDivisionError"):
        consume(data)


@pytest.mark.parametrize("columns", [None, "n BIGINT, day DATE, raw BLOB"])
def test_bad_records_of_each_stage_replay(tmp_path, columns):
    (tmp_path / "in.txt").write_text("1\nx\n0\n2\n")
    day = DAY
    run = (
        mill.read(tmp_path / "in.txt", format="lines")
        .map(lambda line: {"n": int(line), "day": day, "raw": b"\xff"}, columns=columns)
        .map(lambda r: {"x": 1 / r["n"]})
        .write(tmp_path / "out.parquet", max_bad=2, retries=0)
    )
    assert pq.read_table(tmp_path / "out.parquet").to_pydict() == {"x": [1, 0.5]}
    first, second = sorted(run.bad, key=lambda bad: str(bad.input))
    assert (first.input, second.input) == ("x", {"n": 0, "day": DAY, "raw": b"\xff"})
    for bad, error in ((first, ValueError), (second, ZeroDivisionError)):
        assert error.__name__ in bad.trace
        with pytest.raises(error):
            bad.replay()


def test_error_has_the_refused_record():
    def refuse(record):
        raise mill.BadRecord(mill.table("reasons")[0]["text"])

    with pytest.raises(mill.JobError, match="too small") as caught:
        list(numbers(1).map(refuse, tables={"reasons": {"text": ["too small"]}}))
    assert caught.value.input == {"n": 0}


def test_large_file_replays(tmp_path):
    (tmp_path / "a.bin").write_bytes(b"a")
    (tmp_path / "b.bin").write_bytes(b"\xff" * 100_000)
    data = mill.read(tmp_path.glob("*.bin"), format="files")
    data = data.map(lambda file: file["content"].decode(), max_bad=1, retries=0)
    assert list(data) == [{"line": "a"}]
    assert data.bad[0].input["content"] == b"\xff" * 100_000
    with pytest.raises(UnicodeDecodeError):
        data.bad[0].replay()


@pytest.mark.parametrize("size", [40_000, 400_000])
def test_bad_inputs_stay_out_of_memory(size, tmp_path):
    def refuse(_):
        raise mill.BadRecord("no")

    for n in range(40):
        (tmp_path / f"{n}.bin").write_bytes(b"x" * size)
    (tmp_path / "good.bin").touch()
    data = mill.read(tmp_path, format="files").map(lambda f: refuse(f) if f["size"] else "ok", max_bad=40)
    list(numbers(1).map(str))  # for the imports
    tracemalloc.start()
    try:
        results = mill.map(lambda text: text and refuse(text), ["", *["x" * size] * 40], max_bad=40)
        assert len([*data, *results]) == 2
        assert tracemalloc.get_traced_memory()[0] < 30 * size
    finally:
        tracemalloc.stop()
    assert len(data.bad[39].input["content"]) == len(results.bad[39].input) == size


@pytest.mark.parametrize(("form", "kind"), [("numpy", dict), ("polars", pl.DataFrame)])
def test_map_batches(form, kind):
    class Divide:
        def __init__(self, top):
            self.top = top

        def __call__(self, batch):
            assert isinstance(batch, kind)
            assert len(batch["n"]) <= 2
            return {"v": np.array([[self.top // int(n)] * 3 for n in batch["n"]], "float32")}

    data = numbers(4).map_batches(Divide, args=[6], batch_size=2, format=form, max_bad=1, retries=0, slots=1)
    (batch,) = data.batches(8)
    assert (batch["v"].dtype, batch["v"].tolist()) == ("float32", [[6] * 3, [3] * 3, [2] * 3])
    with pytest.raises(ZeroDivisionError):
        data.bad[0].replay()


def test_explain_makes_no_calls_and_head_makes_few(tmp_path):
    calls = tmp_path / "calls"

    def paid(record):
        with Path(calls).open("a") as file:
            file.write(".")
        return str(record["n"])

    data = numbers(5000).map(paid, slots=2).map(lambda r: r if int(r["line"]) % 2 else None)
    assert ".map(paid)" in repr(data)
    assert "for each record" in data.explain()
    assert not calls.exists()
    assert data.head(3) == [{"line": "1"}, {"line": "3"}, {"line": "5"}]
    assert calls.stat().st_size < 100


def test_type_hints_declare_columns():
    @dataclasses.dataclass
    class Row:
        order: float
        tags: list[int] | None

    def convert(record) -> Row | None:
        return Row(record["n"], None)

    assert numbers(1).map(convert).to_arrow().schema.types == [pa.float64(), pa.list_(pa.int64())]


def test_batches_are_equal_and_shuffled_by_seed():
    data = mill.sql("SELECT range AS n, [n, -n] AS v FROM range(10000)")
    batches = list(data.batches(3000, shuffle=0))
    assert [batch["v"].shape for batch in batches] == [(3000, 2)] * 3 + [(1000, 2)]
    assert all((batch["v"][:, 1] == -batch["n"]).all() for batch in batches)
    order = [n for batch in batches for n in batch["n"]]
    assert sorted(order) == list(range(10000))
    assert 4500 < np.mean(order[:1000]) < 5500
    assert [list(batch["n"]) for batch in data.batches(6000, shuffle=0, drop_last=True)] == [order[:6000]]
    assert list(next(data.batches(10, shuffle=1))["n"]) != order[:10]


def test_dataset_runs_on_a_cluster(cluster):
    frame = pa.table({"n": [2, 0, 4], "day": [DAY] * 3})
    data = mill.connect(cluster.server).read(frame).map(lambda r: {"x": 4 // r["n"]}, max_bad=1, retries=0)
    assert "for each record" in data.explain()
    assert list(data) == [{"x": 2}, {"x": 1}]
    assert data.bad[0].input == {"n": 0, "day": DAY}
    data.write(cluster.root / "quotients")
    assert pq.read_table(cluster.root / "quotients")["x"].to_pylist() == [2, 1]


def test_integer_column_with_null_is_not_rounded():
    large = 2**53 + 1
    data = mill.sql(f"SELECT id, id::HUGEINT AS wide FROM (VALUES ({large}), (NULL)) AS t(id)")
    for result in (data.to_pandas(), next(data.batches(2))):
        assert int(result["id"][0]) == int(result["wide"][0]) == large
        assert pd.isna(result["id"].tolist()[1])


def test_duplicate_column_name_gets_a_suffix(capsys):
    assert list(mill.sql("SELECT 1 AS a, 2 AS a")) == [{"a": 1, "a_1": 2}]
    assert 'repeats the name "a"' in capsys.readouterr().err


def test_index_with_data_is_kept():
    days = pd.DataFrame({"v": [1]}, index=pd.to_datetime([DAY]))
    users = pd.DataFrame({"id": [7]}).set_index("id", drop=False)
    data = mill.sql("FROM days, users", tables={"days": days, "users": users})
    assert list(data) == [{"index": dt.datetime(2026, 1, 31), "v": 1, "id": 7}]
    with pytest.warns(UserWarning, match="has its name, but other values"):
        mill.read(users.assign(id=8))


def test_a_dropped_index_of_ids_gets_a_warning(recwarn):
    frame = pd.DataFrame({"v": range(1000)})
    for rows in (frame, frame[900:], frame[frame.v % 97 > 90], frame.iloc[[7, 1, 2]], pd.concat([frame] * 2)):
        mill.read(rows)
    assert not recwarn
    with pytest.warns(UserWarning, match="index of integers without a name"):
        mill.read(pd.DataFrame({"v": [1, 2]}, index=[1001, 1005]))


def test_infinite_times():
    data = mill.sql("SELECT 'infinity'::DATE AS a, '-infinity'::TIMESTAMP AS b")
    assert list(data) == [{"a": dt.date.max, "b": dt.datetime.min}]


def test_append_keeps_the_format_of_the_folder(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    (old / "a.csv").write_text("n\n1\n")
    for folder, suffix in ((new, ".parquet"), (old, ".csv")):
        mill.read(old / "a.csv").write(folder, append=True)
        assert [part.suffix for part in folder.glob("part-*")] == [suffix]


@pytest.mark.parametrize("output", ["", "day=2"])
def test_polars_reads_its_folder_after_an_addition(tmp_path, output):
    noon = dt.datetime(2026, 1, 31, 12, tzinfo=dt.timezone.utc)
    schema = {
        "n": pl.Float64,
        "c": pl.Categorical,
        "ms": pl.Datetime("ms", "UTC"),
        "ns": pl.Datetime("ns", "UTC"),
    }
    (tmp_path / "day=1").mkdir()
    pl.DataFrame([(1.5, "a", noon, noon)], schema, orient="row").write_parquet(
        tmp_path / "day=1" / "a.parquet"
    )

    def add(seconds):
        day = "" if output else ", 2 AS day"
        query = f"SELECT 'b' AS c, 2 AS n, TIMESTAMPTZ '2026-01-31 12:00:{seconds}Z' AS ms, ms AS ns{day}"
        mill.sql(query).write(f"{tmp_path / output}/", append=True, time_zone="UTC")

    with pytest.raises(mill.JobError, match="in milliseconds"):
        add("00.0001")
    add("00")
    assert pl.read_parquet(tmp_path).rows() == [(1.5, "a", noon, noon, 1), (2, "b", noon, noon, 2)]


def test_written_partition_must_match_columns_of_existing_partitions(tmp_path):
    mill.sql("SELECT 1 AS v").write(f"{tmp_path}/day=1/")
    for columns, says in (("2 AS w", "the same columns"), ("2 AS v, 2 AS day", "EXCLUDE")):
        with pytest.raises(mill.JobError, match=says):
            mill.sql(f"SELECT {columns}").write(f"{tmp_path}/day=2/")
    mill.sql("SELECT 2 AS w").write(tmp_path / "day=2" / "*.parquet")
    assert pl.read_parquet(tmp_path / "day=2" / "*.parquet").to_dicts() == [{"w": 2}]
