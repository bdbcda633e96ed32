"""The next function gets what a function returns. Where one type is needed, a note names each change."""

import datetime as dt
import io
from collections import Counter, UserDict
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image
from pydantic import BaseModel

import millrace as mill

NOON = dt.datetime(2026, 7, 1, 12)
KEPT = {
    "pairs": [(3, 0.9), (4, None), None],
    "tuples": [(), (1,), (1, 2)],
    "sets": [{1}, set(), {2, 3}],
    "int_keys": [{1: 0.5}, {2: 0.7}, {}],
    "counts": [dict(Counter("ab")), dict(Counter("bc")), None],
    "bigrams": [{("a", "b"): 1}, {("b", "c"): 2}, {}],
    "nested": [{"a": [], "b": None}, {"a": [{"c": b"x"}], "b": None}, {"a": None, "b": (1, "x")}],
    "big": [1, 2**64, -(2**100)],
    "decimals": [Decimal(1), Decimal(-20), None],
    "zoned": [NOON.replace(tzinfo=ZoneInfo("Asia/Tokyo")), None, None],
    "deltas": [dt.timedelta(microseconds=-1), dt.timedelta.max, dt.timedelta.min],
    "uuids": [UUID(int=1), None, UUID(int=2)],
    "bytearrays": [bytearray(b"a"), bytearray(), None],
    "boxes": [np.ones((0, 4), "f4"), np.ones((2, 4), "f4"), None],
    "pictures": [np.ones((1, 2, 3), "u1"), np.ones((2, 1, 3), "u1"), np.ones((3, 2, 2), "u1").T],
    "masked": [np.ma.array([1, 2], mask=[0, 1]), np.array([3]), None],
    "flags": [np.array([True, False] * 5), np.array([False]), None],
    "days": [np.array(["2026-01-01", "NaT"], "M8[D]"), np.array([], "M8[D]"), None],
    "words": [np.array(["a"], object), np.array([], object), None],
}
NOTED = {
    "numbers": [1, 0.5, None],
    "mixed": [1, "a", [0.5, b"x"]],
    "optional": [{"a": 1}, {"a": 2, "b": "x"}, {"b": None}],
    "keys": [{1: 1}, {"a": 2}, {}],
    "zones": [NOON.replace(tzinfo=dt.timezone(dt.timedelta(hours=h))) for h in (0, 1, 2)],
    "dtypes": [np.array([6e-8, 1], "f2"), np.array([1, 2], "i1"), None],
    "layers": [np.fromiter([np.ones((2, 2)), np.ones((2, 3), "u1")], object), None, None],
    "ranks": [np.ones(1), np.ones((1, 1)), None],
    "collections": [[1], (2,), {3}],
    "missing": ["a", float("nan"), None],
    "absent": [1, None],
}
ROWS = [{name: v[i] for name, v in (KEPT | NOTED).items() if i < len(v)} for i in range(3)]


class Answer(BaseModel):
    a: object


def returned(together):
    rows = ROWS
    if together:
        return mill.range(1).flat_map(lambda _: rows)
    return mill.read({"id": [0, 1, 2]}).map(lambda r: rows[r["id"]], rate="1000/s")


@pytest.mark.parametrize("together", [True, False])
def test_the_next_function_gets_the_same_values(together, capsys):
    seen = returned(together).map(lambda r: r).map(lambda r: {"seen": [repr(item) for item in r.items()]})
    assert [r["seen"] for r in seen] == [[repr(item) for item in row.items()] for row in ROWS]
    assert "column" not in capsys.readouterr().err


def test_one_schema_is_the_same_wherever_batches_end(capsys):
    results = []
    for data in (returned(True), returned(False), mill.read(ROWS).map(dict)):
        rows, notes = list(data), capsys.readouterr().err
        assert {k: repr([r[k] for r in rows]) for k in KEPT} == {k: repr(v) for k, v in KEPT.items()}
        assert [name for name in ROWS[0] if f'"{name}"' in notes] == list(NOTED)
        results.append(repr(rows))
    assert results[0] == results[1] == results[2]


def test_objects_become_dicts_and_arrays(capsys):
    @dataclass
    class Point:
        x: object

    def make(_):
        red = Image.new("RGB", (2, 1), "red")
        values = [Answer(a=1), Point(pd.NA), red, red.convert("P"), pd.NaT]
        return UserDict(values=values, time=pd.Timestamp(1), path=Path("a"))

    [row] = mill.range(1).map(make).map(lambda r: {"v": repr([*r["values"], r["time"].nanosecond])})
    red = np.array([[[255, 0, 0]] * 2], "u1")
    assert row["v"] == repr([{"a": 1}, {"x": None}, red, red, None, 1])
    assert "has paths, which become text" in capsys.readouterr().err


def test_a_column_keeps_its_type_while_its_values_fit():
    table = pa.table({name: pa.array([1, 100], "uint8") for name in "abc"})
    data = mill.read(table).map(lambda r: {"a": r["a"] + 1, "b": r["b"] * 3, "c": r["c"] / 1})
    assert data.to_arrow().schema.types == [pa.uint8(), pa.int64(), pa.float64()]


def test_likely_mistakes_get_a_note(capsys):
    data = mill.range(1).map(lambda _: {"lable": 1, "s": {"y": 1}}, columns="label INT, s STRUCT(x INT)")
    assert list(data.map_batches(lambda _: [{"tokens": [5, 6, 7]}])) == [{"tokens": [5, 6, 7]}]
    notes = capsys.readouterr().err
    assert '"lable"' in notes and '"s.y"' in notes and "each dict is treated as one record" in notes


@pytest.mark.costly
def test_invalid_result_does_not_cause_a_retry(tmp_path):
    def paid(log, answer):
        async def ask(record):
            with open(tmp_path / log, "a") as file:
                print(record["id"], file=file)
            return {"v": [Answer(a=answer)]}

        return ask

    data = mill.range(300, max_bad=1000)
    assert list(data.map(paid("good", 1))) == [{"v": [{"a": 1}]}] * 300
    assert len((tmp_path / "good").read_text().split()) == 300
    for bad in (
        data.map(paid("records", 1j), concurrency=1),
        data.map_batches(paid("batches", 1j), batch_size=8, concurrency=1),
    ):
        with pytest.raises(mill.JobError, match="type complex can't be written"):
            list(bad)
    assert [len((tmp_path / log).read_text().splitlines()) for log in ("records", "batches")] == [1, 1]


def test_numpy_keeps_instants_and_notes_lost_masks_and_zones(capsys):
    table = pa.table({"n": [5, None], "t": pa.array([0, 1], pa.timestamp("us", "UTC"))})
    data = mill.read(table, batches=1, time_zone="Asia/Tokyo")
    assert list(data.map_batches(lambda b: b, columns="n INT, t TIMESTAMPTZ")) == table.to_pylist()
    assert "column" not in capsys.readouterr().err
    data.map_batches(lambda b: {"n": np.where(True, b["n"], 1), "u": b["t"]}).count()
    notes = capsys.readouterr().err
    assert "has no mask" in notes and "has times without a zone" in notes


def test_text_shows_a_time_with_its_own_offset(tmp_path):
    time = NOON.replace(tzinfo=dt.timezone(dt.timedelta(hours=5.5)))
    mill.range(1).map(lambda _: {"t": time}).write(tmp_path / "t.csv")
    assert (tmp_path / "t.csv").read_text() == f"t\n{time}\n"


def test_pandas_keeps_labels_and_takes_nan_for_missing():
    frame = pd.DataFrame({"s": ["a", np.nan], "n": [3, np.nan]}, ["x", "y"], dtype=object)
    rows = list(mill.range(1).map_batches(lambda _: frame, batch_size=1))
    assert rows == [{"index": "x", "s": "a", "n": 3}, {"index": "y", "s": None, "n": None}]


@pytest.mark.parametrize(
    ("function", "is_told"),
    [
        (lambda b: b.set_index(b["id"].to_numpy() + 1001).iloc[[0, 1, 3]], True),
        (lambda b: b.groupby([b["id"].to_numpy() % 2, b["id"].to_numpy() + 2020]).sum(), True),
        (lambda b: b[b["id"].isin([95, 96, 99])], False),
    ],
)
def test_dropped_index_of_ids_is_reported(function, is_told, capfd):
    mill.read({"id": list(range(100))}).map_batches(function, batch_format="pandas", batch_size=100).count()
    assert ("index of integers without a name" in capfd.readouterr().err) == is_told


@pytest.mark.parametrize(
    ("column", "error"),
    [
        (lambda b: pd.Series(b["n"]).sort_values(), "index is in another order"),
        (lambda b: pd.Series(b["n"]).groupby(b["n"]).rolling(1).sum(), "index is in another order"),
        (lambda b: np.zeros(3, [("a", "i4")]), "would lose their names"),
        (lambda b: io.BytesIO(b"a\nb\nc"), "one _io.BytesIO"),
        (lambda b: pa.ListArray.from_arrays([0, 0, 0, 2**23], pa.nulls(2**23)), "values without content"),
    ],
)
@pytest.mark.costly
def test_a_column_that_would_change_is_refused(column, error):
    with pytest.raises(mill.JobError, match=error):
        list(mill.read({"n": [3, 1, 2]}, batches=1).with_column("v", column, batch_size=3))


def test_two_keys_with_one_text_are_refused():
    with pytest.raises(mill.JobError, match='would be the column "1"'):
        list(mill.range(1).map(lambda _: {1: "a", "1": "b"}))


def test_categories_of_several_files_get_a_note(tmp_path, capsys):
    for name in "ab":
        table = pa.table({"c": pa.array([name]).dictionary_encode()})
        with pa.ipc.new_file(tmp_path / f"{name}.arrow", table.schema) as file:
            file.write(table)
    assert list(mill.read(tmp_path / "*.arrow", batches=1).map(dict)) == [{"c": "a"}, {"c": "b"}]
    assert '"c" has categories' in capsys.readouterr().err
