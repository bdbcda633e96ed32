"""The verbs of a Dataset, against pandas and plain Python."""

import gc
import tempfile
from collections import Counter
from decimal import Decimal

import pandas as pd
import pyarrow.parquet as pq
import pytest

import millrace as mill

ODD = 'a "b".c'  # a name that needs quotes
FRAME = pd.DataFrame({"id": range(12), ODD: list("xyz") * 4, "order": [n * 7 % 12 / 2 for n in range(12)]})
OTHER = pd.DataFrame({"id": [3, 3, 5, 40], "order": list("abcd")})


def rows(frame):
    return frame.astype(object).where(frame.notna(), None).to_dict("records")


def ids(data):
    return [record["id"] for record in data]


def logged(path):
    """Returns a function that adds a byte to a file in each call."""

    def paid(record):
        with open(path, "a") as file:
            file.write(".")
        return record

    return paid


@pytest.mark.parametrize(
    ("verb", "want"),
    [
        (lambda d: d.where("id < 2 OR id > 9 -- ends").exclude(ODD), FRAME.iloc[[0, 1, 10, 11], [0, 2]]),
        (lambda d: d.select(ODD, twice="id * 2"), FRAME[[ODD]].assign(twice=FRAME.id * 2)),
        (lambda d: d.select_columns(cols=["id"]).with_column("id", "-id"), -FRAME[["id"]]),
        (lambda d: d.with_columns({"id": "-id", "n": "id"}), FRAME.assign(id=-FRAME.id, n=FRAME.id)),
        (lambda d: d.with_column(ODD, "max(id) OVER ()"), FRAME.assign(**{ODD: 11})),
        (lambda d: d.rename_columns({ODD: "id", "id": ODD}), FRAME.rename(columns={ODD: "id", "id": ODD})),
        (
            lambda d: d.sort(by=[ODD, "order"], desc=[True, False]).limit(5, offset=2),
            FRAME.sort_values([ODD, "order"], ascending=[False, True])[2:7],
        ),
        (lambda d: d.select(ODD).distinct().sort(ODD), FRAME[[ODD]][:3]),
        (lambda d: d.distinct(ODD).sort(ODD).select(ODD), FRAME[[ODD]][:3]),
        (lambda d: d.union(d.select(id="id::INT"), FRAME), pd.concat([FRAME, FRAME[["id"]], FRAME])),
        (lambda d: d.select("id").union({"id": [0.5]}).offset(11), pd.DataFrame({"id": [11, 0.5]})),
        (lambda _: mill.from_pandas([FRAME, FRAME[["id"]], FRAME]).drop_null(), pd.concat([FRAME, FRAME])),
        (lambda d: d.rename_columns(list("abc")), FRAME.set_axis(list("abc"), axis=1)),
        (
            lambda d: d.groupby(ODD).max(),
            FRAME.groupby(ODD).max().rename(columns="max({})".format).reset_index(),
        ),
        (lambda d: d.split_proportionately([0.25, 0.5])[1], FRAME[3:9]),
        (lambda d: d.shard(5, 1), FRAME[1::5]),
        (lambda d: d.groupby(ODD).count(), FRAME.groupby(ODD).size().reset_index(name="count()")),
        (lambda d: d.groupby(ODD).std("id"), FRAME.groupby(ODD).id.std().reset_index(name="std(id)")),
        (
            lambda d: d.groupby([ODD]).agg("min(id) AS a", b='sum("order")'),
            FRAME.groupby(ODD).agg(a=("id", "min"), b=("order", "sum")).reset_index(),
        ),
        (lambda d: d.join(OTHER, "id", "anti").sort("id"), FRAME[~FRAME.id.isin(OTHER.id)]),
        (
            lambda d: d.join({"k": [3]}, left_on="id", right_on="k", join_type="inner", num_partitions=2),
            FRAME[3:4].assign(k=3),
        ),
    ],
)
@pytest.mark.costly
def test_verb_agrees_with_pandas(verb, want):
    got = verb(mill.from_pandas(FRAME)).take_all()
    assert got == rows(want)
    assert list(got[0]) == list(want.columns)


@pytest.mark.parametrize("how", ["inner", "left", "right", "outer"])
def test_join(how):
    got = mill.read(FRAME).join(mill.read(OTHER), "id", how).sort(["id", "order_1"])
    assert list(got) == rows(FRAME.merge(OTHER, how, "id", suffixes=("", "_1")))


def test_explode_keeps_empty_lists():
    frame = pd.DataFrame({ODD: [[{"a": 1}, {"a": 2}], [], None], "id": range(3)})
    assert list(mill.read(frame).explode(ODD)) == rows(frame.explode(ODD))


@pytest.mark.parametrize(
    ("mistake", "says"),
    [
        (lambda d: d.rename_columns({"typo": "x"}), "typo"),
        (lambda d: d.union({"id": ["a"]}), "id is BIGINT and VARCHAR"),
        (lambda d: d.union({"order": [2**53 + 1]}), "round the integers of the column order"),
        (lambda d: d.select(id="-9007199254740993").union({"ID": [0.5]}), "round the integers"),
        (lambda d: d.sort("id", "x"), "one for each key"),
        (lambda d: d.sort("id", desc=True, descending=False), "twice"),
        (lambda d: d.sample(10), "size=N"),
        (lambda d: d.join(d), "needs on="),
        (lambda d: d.join(mill.read("a.csv", incremental=True), "id"), "all its records"),
        (lambda d: d.groupby("id").agg({"order": "sum"}), "is SQL"),
    ],
)
def test_invalid_verb_arguments_are_rejected(mistake, says):
    with pytest.raises((mill.JobError, TypeError, ValueError), match=says):
        list(mistake(mill.read(FRAME)))


def test_schema_totals_and_show_describe_the_dataset(capsys):
    data = mill.read(FRAME)
    assert data.schema() == {"id": "BIGINT", ODD: "VARCHAR", "order": "DOUBLE"}
    assert data.map(lambda r: {"x": 1}).columns() == ["x"]
    assert (data.sum("id"), data.mean(["id"]), data.unique(ODD)) == (66, {"mean(id)": 5.5}, list("xyz"))
    mill.from_items("abc").show(limit=2)
    assert capsys.readouterr().out == "{'item': 'a'}\n{'item': 'b'}\n"


def test_take_stops_a_chain_of_verbs(tmp_path):
    data = mill.range(1_000_000, slots=2).map(logged(tmp_path / "calls")).filter("id % 2 = 1")
    data = data.with_column("x", "1").filter(len).drop_columns("x")
    assert (ids(data.take(3)), data.columns()) == ([1, 3, 5], ["id"])
    assert (tmp_path / "calls").stat().st_size < 500_000


def test_seeded_result_is_reproducible_regardless_of_plan():
    def chosen(seed, **plan):
        data = mill.read({"id": range(4000), "k": [0, 1] * 2000}, **plan)
        return ids(data.distinct().join({"k": [0, 1]}, "k").sort("k").random_sample(0.25, seed=seed))

    first = chosen(1)
    assert first == chosen(1, partitions=3, batches=5)
    assert 900 < len(first) < 1100
    assert 180 < len({*first} & {*chosen(2)}) < 320


def test_split_parts_contain_each_record_once():
    train, test = map(ids, mill.range(50).train_test_split(0.2, shuffle=True))
    assert len(test) == 10
    assert train + test != sorted(train + test) == list(range(50))
    assert list(map(ids, mill.range(5).split(2))) == [[0, 1, 2], [3, 4]]


def test_order_survives_a_function():
    data = mill.range(3000).random_shuffle().sort("id", descending=True).map(dict)
    assert ids(data.take(2000)) == list(range(2999, 999, -1))


def test_a_table_runs_once_when_an_action_starts(tmp_path):
    calls = tmp_path / "calls"
    other = mill.range(4).map(logged(calls))
    data = mill.range(9).join(other, "id").union(other, mill.range(1).join(other, "id"))
    assert "paid" in data.explain()
    assert not calls.exists()
    for _ in range(2):
        data.write(tmp_path / "out.parquet", key="joined", store=tmp_path / "store")
        assert calls.read_text() == "...."
    assert Counter(pq.read_table(tmp_path / "out.parquet")["id"].to_pylist()) == {0: 3, 1: 2, 2: 2, 3: 2}


def test_a_table_shows_its_bad_records(tmp_path):
    other = mill.range(3).map(lambda r: {"id": 2 // r["id"]}, retries=0)
    run = mill.range(9).join(other, "id").write_csv(tmp_path / "out", max_bad=1)
    assert (run.records_out, [bad.input for bad in run.bad]) == (2, [{"id": 0}])


def test_an_incremental_job_gets_the_whole_table(tmp_path):
    other = mill.range(5).with_column("square", "id * id")
    for n in (2, 3):
        (tmp_path / f"{n}.csv").write_text(f"id\n{n}\n")
        mill.read(tmp_path / "*.csv", incremental=True).join(other, "id").write(tmp_path / "out")
    assert sorted(pq.read_table(tmp_path / "out")["square"].to_pylist()) == [4, 9]


def test_tables_on_a_cluster(cluster):
    client = mill.connect(cluster.server)
    (cluster.root / "keys.csv").write_text("id\n1\n7\n")
    keys, numbers = client.read_csv(cluster.root / "keys.csv"), client.from_items([{"id": 1}, {"id": 2}])
    assert ids(keys.join(numbers, "id").union(keys)) == [1, 1, 7]
    assert ids(numbers.materialize().join(keys, "id")) == [1]


def test_materialize_runs_once_and_cleans_up(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    data = mill.range(5).map(logged(tmp_path / "calls")).materialize().filter("id > 0")
    assert (data.head(1), data.count(), ids(data.map(dict))) == ([{"id": 1}], 4, [1, 2, 3, 4])
    assert (tmp_path / "calls").read_text() == "....."
    del data
    gc.collect()
    assert [path.name for path in tmp_path.iterdir()] == ["calls"]


def test_union_does_not_round_decimals():
    cents, tenths = (mill.from_items([{"p": Decimal(text)}]) for text in ("19.99", "5.5"))
    assert cents.union(mill.sql("SELECT 1.25 AS p")).sum("p") == Decimal("21.24")
    with pytest.raises(mill.JobError, match="cast one"):
        cents.union(tenths).take_all()


def test_shards_need_a_seed():
    with pytest.raises(ValueError, match="a seed"):
        mill.range(10).shuffle().shard(2, 0)
