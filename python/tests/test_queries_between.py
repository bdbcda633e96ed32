"""Queries over the undeclared results of functions: when they run, and what stays of the values."""

from datetime import datetime, timedelta, timezone

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import millrace as mill

N = 6
NUMBERS = [{"n": n} for n in range(N)]


def values(record):
    n = record["n"]
    return {
        "n": n,
        "small": np.full((2, 3), n * 2e-5, "f2"),
        "picture": np.full((2, 130, 130), n, "u1") if n else None,
        "long": np.full(100_001, n, "i1"),
        "ragged": np.full((n + 1, 2), n, "f4"),
        "nested": {"pair": (n, "a"), "set": {n}, "list": [n]},
    }


def described(record):
    return {k: (v.dtype, v.shape, v.max()) if isinstance(v, np.ndarray) else v for k, v in record.items()}


def all_verbs(data):
    data = data.rename_columns({"picture": "p"}).with_column("m", "[n, n]").explode("m").filter("n >= 0")
    data = data.distinct("n").join(NUMBERS, "n", "left").union([{"n": N}]).shuffle(1).sort("n").limit(N)
    return data.drop_columns("m").rename_columns({"p": "picture"})


def from_parquet(data, path):
    data.write(path / "a.parquet")
    return mill.read(path / "a.parquet", partitions=2)


@pytest.mark.parametrize(
    "way",
    [
        lambda d, _: all_verbs(d),
        lambda d, path: all_verbs(from_parquet(d, path)),
        lambda d, path: from_parquet(d, path).groupby("n").map_groups(lambda g: g, batch_format="arrow"),
        lambda d, _: mill.read(NUMBERS).join(d, "n").sort("n"),
        lambda d, _: d.filter("len(ragged) > 0 OR picture IS NULL").map(lambda r: r),
    ],
)
@pytest.mark.costly
def test_values_keep_their_types(way, tmp_path):
    got = way(mill.read(NUMBERS).map(values), tmp_path)
    assert [described(r) for r in got] == [described(values(r)) for r in NUMBERS]


@pytest.mark.parametrize("side", [2, 200])
@pytest.mark.costly
def test_tensor_columns_keep_their_arrow_type(side, tmp_path):
    tensors = pa.FixedShapeTensorArray.from_numpy_ndarray(np.ones((N, side, side), "f4"))
    table = pa.table({"n": range(N), "picture": tensors.take([0, 1, 2, 3, 4, None])})
    assert from_parquet(all_verbs(mill.read(table)), tmp_path).to_arrow() == table


def test_python_types_are_kept_only_for_unmodified_columns():
    at = datetime(2020, 1, 1, tzinfo=timezone(timedelta(hours=9)))
    data = mill.read(NUMBERS).map(lambda r: {"v": np.ones(20_000), "s": {1}, "at": at})
    got = next(iter(data.with_columns({"v": "v[:2]", "s": "s || s"})))
    assert (got["v"], got["s"], str(got["at"])) == ([1, 1], [1, 1], str(at))


UNEVEN = [
    {},
    {"w": None, "s": None, "v": None, "day": None},
    {"w": 10.0, "s": "a", "v": [], "meta": {"a": 1}, "user": "u"},
    {"w": 10.5, "s": "b", "v": [1, 2], "day": datetime(2020, 1, 1), "meta": {"b": 2}},
]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "verbs",
    [
        lambda d: (
            d.filter("w > 10 OR s IS NULL").drop_columns("meta", "v", "user").rename_columns({"day": "d"})
        ),
        lambda d: d.select("s", "v", y="year(day)").with_column("s", "s.upper() || len(v)").explode("v"),
        lambda d: d.select(t="list_sum(v)", has="list_contains(v, 2)", w="coalesce(w, 0) + 1"),
        lambda d: d.select("n", b="meta.b"),
        lambda d: d.sql("SELECT n_1 + 1 AS m, user FROM (SELECT *, * FROM input)"),
    ],
)
@pytest.mark.costly
def test_pipelined_queries_match_materialized_results(verbs):
    data = mill.read(NUMBERS[:4], batches=4).map(lambda r: {**r, **UNEVEN[r["n"]]})
    assert list(verbs(data).map(lambda r: r)) == list(verbs(data.materialize()))


@pytest.mark.parametrize("options", [{}, {"rate": "5000/s"}])
@pytest.mark.costly
def test_limit_stops_functions_before_queries(options):
    def decode(record):
        assert record["n"] < 499_999
        return {**record, "image": np.zeros(3), "junk": 1}

    data = mill.read(pa.table({"n": np.arange(500_000)})).map(decode, **options)
    data = data.drop_columns("junk").filter("n % 2 = 1").with_column("m", "[-n]").explode("m")
    data = data.map_batches(lambda b: b, batch_size=4).select("m").limit(3)
    assert list(data) == [{"m": -1}, {"m": -3}, {"m": -5}]


def returning(values, batches, **options):
    return mill.read(NUMBERS[: len(values)], batches=batches).map(
        lambda r: {**r, "x": values[r["n"]]}, **options
    )


@pytest.mark.filterwarnings("ignore")
def test_identity_function_never_silently_changes_query_result():
    def halves(**options):
        data = mill.range(10000).map(lambda r: {"x": 7 if r["id"] < 5000 else 7.0}, **options)
        return data.with_column("h", "x // 2")

    assert {r["h"] for r in halves()} == {3.5}
    with pytest.raises(mill.JobError, match=r'(?s)"x", which is both BIGINT and DOUBLE.*columns='):
        list(halves().map(lambda r: r))
    assert {r["h"] for r in halves(columns="x DOUBLE").map(lambda r: r)} == {3.5}


@pytest.mark.parametrize(
    ("x", "batches", "says"),
    [
        ([7, None, 7.0], 1, '"x", which is both BIGINT and DOUBLE'),
        ([7, None, 7.0], 3, '"x", which is both BIGINT and DOUBLE'),
        ([7, "7"], 1, "BIGINT and VARCHAR"),
        ([[], 7], 2, "BIGINT and LIST"),
        ([[7], [7.0]], 2, r'"x\[]", which is both BIGINT and DOUBLE'),
        ([{"a": 7}, {"a": 7.0}], 2, '"x.a", which is both BIGINT and DOUBLE'),
    ],
)
def test_two_types_in_a_read_column_fail(x, batches, says):
    with pytest.raises(mill.JobError, match=says):
        list(returning(x, batches).with_column("m", "x::VARCHAR").map(dict))


def test_type_conflict_is_detected_despite_filter():
    with pytest.raises(mill.JobError, match="both BIGINT and DOUBLE"):
        list(returning([7, 7.0], 2).filter("n = 0").with_column("h", "x // 2").map(dict))


def test_type_conflict_is_detected_in_wide_query():
    names = [f"a_rather_long_name_{i}" for i in range(150)]
    data = returning([7, 7.0], 2).map(lambda r: {**r, **dict.fromkeys(names, 1)})
    with pytest.raises(mill.JobError, match="both BIGINT and DOUBLE"):
        list(data.select("x", *names).map(dict))


@pytest.mark.parametrize("batches", [1, 3])
@pytest.mark.parametrize(
    "x", [[None, 7, None], [1, 2**64, -1], [[[]], [[7]], [None]], [{"a": None}, {"a": 7}, None]]
)
@pytest.mark.costly
def test_nulls_and_numeric_widths_are_not_type_conflicts(x, batches):
    got = returning(x, batches).filter("x IS NOT NULL").map(dict)
    assert [r["x"] for r in got] == [value for value in x if value is not None]


def test_an_unread_column_may_have_two_types():
    assert [repr(r["x"]) for r in returning([7, "a", 7.0], 3).filter("n >= 0").map(dict)] == [
        "7",
        "'a'",
        "7.0",
    ]


def test_a_repeated_query_may_read_another_type():
    data = returning([6, 10], 2).with_column("x", "x / 2").with_column("x", "x / 2")
    assert [r["x"] for r in data.map(dict)] == [1.5, 2.5]


def test_a_type_that_is_computed_from_nulls_gets_a_note(capfd):
    data = mill.read(NUMBERS[:2], batches=2, slots=1).map(lambda r: {"x": [None, 1.5][r["n"]]})
    list(data.with_column("m", "coalesce(x, 0.5)").map(lambda r: {"m": str(r["m"])}))
    assert 'computes the column "m" as both ' in capfd.readouterr().err


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("options", [{}, {"rate": "5000/s"}])
@pytest.mark.costly
def test_misspelled_columns_fail(options):
    data = mill.read(NUMBERS).map(lambda r: {**r, "score": 2}, **options)
    for wrong in data.filter("scroe > 1").map(lambda r: r), data.select("scroe").limit(1):
        with pytest.raises(mill.JobError, match=r'"scroe".*n, score'):
            list(wrong)


@pytest.mark.filterwarnings("ignore")
def test_a_batch_may_lose_all_columns():
    data = mill.read(NUMBERS[:3], batches=3).map(lambda r: [{"a": 1}, {}, {"a": 1, "b": 2}][r["n"]])
    assert [r["k"] for r in data.drop_columns("a").map(lambda r: {"k": "".join(r)})] == ["", "", "b"]


@pytest.mark.costly
def test_shuffle_of_pictures_needs_little_memory():
    data = mill.range(300, max_memory="512MiB").map(
        lambda r: {**r, "p": np.full((3, 224, 224), r["id"], "f4")}
    )
    got = sorted((r["id"], r["p"].min(), r["p"].max(), r["p"].shape) for r in data.shuffle())
    assert got == [(n, n, n, (3, 224, 224)) for n in range(300)]


@pytest.mark.parametrize(
    ("sql", "want"),
    [("v[1]", 2), ("v::VARCHAR LIKE '[2%'", True), ("typeof(v)", "TINYINT[]"), ("v < w", True)],
)
@pytest.mark.costly
def test_queries_see_the_large_tensors_that_they_read(sql, want):
    data = mill.range(1).map(lambda _: {c: np.full(20_000, n, "i1") for n, c in enumerate("uvw", 1)})
    assert [(r["m"], r["u"][0], r["v"][0]) for r in data.with_column("m", sql)] == [(want, 1, 2)]


@pytest.mark.costly
def test_queries_after_no_records():
    nothing = mill.read(NUMBERS).map(lambda r: None)
    assert list(nothing.drop_columns("x").filter("s LIKE 'a'").select("id").sort("id")) == []
    assert list(nothing.aggregate(n="count(*)", total="sum(x)")) == [{"n": 0, "total": None}]
    assert list(nothing.union(NUMBERS)) == list(mill.read(NUMBERS).union(nothing)) == NUMBERS
    assert list(mill.read(NUMBERS).join(nothing, "n", "anti").sort("n")) == NUMBERS
    assert list(nothing.materialize().union(NUMBERS)) == NUMBERS
    assert nothing.columns() == list(nothing.to_pandas()) == nothing.limit(1).to_arrow().column_names == []
    assert list(nothing.groupby("k").map_groups(lambda g: 1 / 0)) == []
    assert mill.read(NUMBERS).filter("false").filter(bool).to_arrow().column_names == ["n"]


@pytest.mark.filterwarnings("ignore")
def test_many_batches_write_one_schema(tmp_path):
    data = mill.read(NUMBERS, batches=4).filter("n < 4").map(lambda r: {**r, **UNEVEN[r["n"]]})
    data.write_parquet(tmp_path / "one")
    data.write_parquet(tmp_path / "many", partition_by="n")
    parts = [pq.ParquetFile(path).read() for path in sorted((tmp_path / "many").rglob("*.parquet"))]
    assert [part.num_rows for part in parts] == [1, 1, 1, 1]
    assert pa.concat_tables(parts) == pq.read_table(tmp_path / "one").drop_columns("n")


@pytest.mark.parametrize("rows_per_page", [1, 4, 100])
@pytest.mark.costly
def test_a_batch_that_begins_inside_a_row_group_gets_its_own_pictures(tmp_path, rows_per_page):
    pictures = mill.range(12).map(lambda r: {"v": np.full((200 + r["id"], 200, 3), r["id"], "u1")})
    pictures.write(own := tmp_path / "own.parquet")
    pq.write_table(pq.read_table(own), other := tmp_path / "other.parquet", max_rows_per_page=rows_per_page)
    for path in (own, other):
        found = mill.read(path, batches=3).map(lambda r: {"n": len(r["v"]) - 200, "v": int(r["v"].max())})
        assert list(found) == [{"n": n, "v": n} for n in range(12)]


def test_missing_key_does_not_resolve_to_query_alias():
    data = mill.range(6).map(lambda r: {"a": r["id"], **({"b": 100} if r["id"] == 5 else {})}, concurrency=1)
    assert data.select(b="a * 2", old="b").map(dict).to_pydict()["old"] == [None] * 5 + [100]
    assert data.sql("SELECT a AS b FROM input WHERE b > 0").map(dict).take_all() == [{"b": 5}]


def test_columns_without_values_get_types_of_their_own():
    data = mill.range(1).map(lambda _: {"t": None, "p": None, "l": None})
    found = data.select(y="year(t)", n="p * 2", s="list_sum(l)").map(dict).take_all()
    assert found == [{"y": None, "n": None, "s": None}]


def test_bad_row_in_query_does_not_repeat_calls(tmp_path):
    def ask(record):
        with open(tmp_path / "calls", "a") as file:
            print(record["id"], file=file)
        return {"s": "x" if record["id"] % 20 == 19 else "1"}

    assert mill.range(200).map(ask).with_column("v", "CAST(s AS INT)").map(dict, max_bad=20).count() == 190
    assert len((tmp_path / "calls").read_text().split()) == 200


def test_lost_nanoseconds_of_a_result_get_a_note(capsys):
    mill.range(1).map(lambda _: {"t": pd.Timestamp(1001, tz="UTC")}).sort("t").take_all()
    assert '"t" is stored in nanoseconds' in capsys.readouterr().err
