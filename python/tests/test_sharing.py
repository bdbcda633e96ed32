"""Within one action, a Dataset that is used twice has one content, and calls its functions once."""

import os
from collections import Counter

import numpy as np
import pyarrow as pa
import pytest

import millrace as mill
from millrace._job import Job
from millrace._sharing import new_step, unifies_schema

N = 20
ALL = list(range(N))


class Logged:
    """A function that counts its calls in a file."""

    def __init__(self, path):
        self.path = path
        path.write_text("")

        def paid(record):
            with open(path, "a") as file:
                file.write(".")
            return record

        self.function = paid

    @property
    def calls(self):
        return len(self.path.read_text())


@pytest.fixture
def log(tmp_path):
    return Logged(tmp_path / "calls")


@pytest.fixture
def jobs(monkeypatch):
    """The job file of each job that has started."""
    specs, start = [], Job.start

    def counted(job, spec, /, *items, **flags):
        specs.append(spec)
        start(job, spec, *items, **flags)

    monkeypatch.setattr(Job, "start", counted)
    return specs


def ids(data):
    return sorted(record["id"] for record in data)


def doubled(data):
    return data.union(data)


@pytest.mark.parametrize(
    ("use", "want"),
    [
        (lambda m: m.join(m, "id"), ALL),
        (doubled, ALL * 2),
        (lambda m: m.union(m, m), ALL * 3),
        (lambda m: doubled(doubled(doubled(m))), ALL * 8),
        (lambda m: m.filter("id < 5").union(m.filter("id >= 5").map(dict)), ALL),
        (lambda m: mill.range(5).join(m.distinct(), "id").union(m.sort("id").offset(5)), ALL),
        (lambda m: m.join(mill.range(N).join(mill.range(5).join(m, "id"), "id"), "id"), ALL[:5]),
        (lambda m: mill.sql("FROM a JOIN b USING (id)", {"a": m, "b": m.repartition(1)}), ALL),
        (lambda m: m.sql("FROM input WHERE id = (FROM t)", {"t": m.aggregate("max(id)")}), ALL[-1:]),
        (lambda m: m.map(lambda r: {"id": len(mill.table("t"))}, tables={"t": m}), [N] * N),
        (lambda m: m.sql("FROM input a JOIN input b USING (id)"), ALL),
        (lambda m: doubled(mill.range(5).join(m, "id")), ALL[:5] * 2),
    ],
)
@pytest.mark.costly
def test_shared_function_is_called_once(use, want, log):
    assert ids(use(mill.range(N).map(log.function))) == sorted(want)
    assert log.calls == N


@pytest.mark.parametrize(
    "draw",
    [
        lambda d: d.sample(0.5),
        lambda d: d.sample(size=1000),
        lambda d: d.shuffle().limit(1000),
        lambda d: d.with_column("u", "UUID ()").filter("u::VARCHAR < '8'").select("id"),
        lambda d: d.sql("FROM input USING SAMPLE 1000"),
        lambda d: d.join(d.filter("random() < 0.5"), "id"),
    ],
)
@pytest.mark.costly
def test_sample_and_its_complement_contain_each_record_once(draw):
    data = mill.range(2000)
    sample = draw(data)
    assert ids(sample.union(data.join(sample, "id", "anti"))) == list(range(2000))


@pytest.mark.parametrize(
    ("steps", "is_shared"),
    [
        (lambda d: d.filter("id > 0").with_column("random", "1"), False),
        (lambda d: d.limit(5), False),
        (lambda d: d.distinct().sort("id"), False),
        (lambda d: d.distinct("id"), True),
        (lambda d: d.distinct().limit(5), True),
        (lambda d: d.sql("FROM input GROUP BY id").sample(0.5, seed=1), True),
    ],
)
def test_query_is_shared_only_if_nondeterministic(steps, is_shared, jobs):
    data = steps(mill.range(N))
    data.join(data, "id").count()
    assert len(jobs) == 2
    assert sum("range(" in str(job["stages"]) for job in jobs) == (1 if is_shared else 2)


def test_dataset_used_once_runs_as_one_job(jobs):
    mill.range(N).map(dict).sample(0.5).join({"id": [1]}, "id").count()
    assert len(jobs) == 1


def test_two_samples_are_independent():
    data = mill.range(2000)
    assert 300 < data.sample(0.5).join(data.sample(0.5), "id").count() < 700


def test_a_seed_chooses_the_same_records_after_a_shared_step():
    data = mill.range(2000).map(dict).distinct()
    sample = data.sample(0.1, seed=1)
    assert ids(data.join(sample, "id")) == ids(sample)


@pytest.mark.costly
def test_each_action_computes_again(log, tmp_path):
    data = doubled(mill.range(N).map(log.function))
    assert "paid" in data.explain()
    actions = [data.count, data.head, data.schema, data.to_pandas, data.materialize, lambda: pa.table(data)]
    actions += [lambda: list(data.batches(7, shuffle=True)), lambda: data.write(tmp_path / "out")]
    for done, action in enumerate(actions):
        assert log.calls == done * N
        action()
    assert log.calls == len(actions) * N


def test_a_key_keeps_the_shared_result(log, tmp_path):
    data = doubled(mill.range(N).map(log.function))
    for _ in range(2):
        data.write(tmp_path / "out.csv", key="k", store=tmp_path / "store")
    assert (ids(mill.read(tmp_path / "out.csv")), log.calls) == (sorted(ALL * 2), N)


def test_limits_stop_a_shared_function(log):
    data = mill.range(5000, slots=2).map(log.function)
    assert ids(data.limit(2).union(data.limit(2, offset=3))) == [0, 1, 3, 4]
    assert log.calls < 2500


def test_options_reach_their_part_of_the_job(tmp_path):
    (tmp_path / "in").write_text("1;a\n0;b\n")
    (tmp_path / "t.csv").write_text("k\n7\n")
    data = mill.read_csv(tmp_path / "in", csv_header=False, csv_delimiter=";", batch_records=1)
    data = data.map(lambda r: {"id": 6 // int(min(r.values()))}, retries=0, env={"MARK": "1"})
    data = data.join(data, "id").sql("FROM input, t", {"t": tmp_path / "t.csv"}, all_text=True)
    options = {"max_bad": 1, "rate": "99/s", "partitions": 2, "table_option": {"t.all-text": "true"}}
    run = data.write_json(tmp_path / "out", **options)
    assert list(mill.read(tmp_path / "out")) == [{"id": 6, "k": "7"}]
    assert [[*bad.input.values()] for bad in run.bad] == [["0", "b"]]


def test_later_stages_keep_earlier_tables(capsys):
    data = mill.sql("FROM t, u", {"t": {"id": [1, 2]}, "u": {"k": [0]}}).map(dict)
    assert ids(doubled(data).sql("FROM input JOIN T USING (id)")) == [1, 1, 2, 2]
    assert not capsys.readouterr().err
    assert ids(doubled(data).map(lambda _: {"id": len(mill.table("u"))})) == [1] * 4


def test_a_shared_function_may_return_nothing():
    nothing = mill.range(3).map(lambda _: None)
    assert list(nothing.filter("id > 0").join(nothing, "id").union(nothing, [{"id": 7}])) == [{"id": 7}]


@pytest.mark.parametrize(
    ("name", "text", "steps", "want"),
    [
        ("a.txt", 'a,"b\n\nc\n', lambda d: d.sample(1), ['a,"b', "", "c"]),
        ("a.txt", "a\n\nc\n", lambda d: d.filter(len), ["a", "c"]),
        ("a.txt", "a\n", lambda d: d.sample(0), []),
        ("a.txt", "a\n", lambda d: d.sample(1).sql("SELECT *, 1 AS n FROM input"), [{"line": "a", "n": 1}]),
        ("a.jsonl", '{"line":"a"}\n', lambda d: d.sample(1), [{"line": "a"}]),
    ],
)
@pytest.mark.costly
def test_shared_step_keeps_text_lines_as_strings(name, text, steps, want, tmp_path):
    (tmp_path / name).write_text(text)
    data = steps(mill.read(tmp_path / name))
    left, right = (data.map(lambda record: {"got": repr(record)}) for _ in range(2))
    assert [record["got"] for record in left.union(right)] == [*map(repr, want)] * 2


UNEVEN = [
    {"id": 0, "x": 7, "v": (1, "a"), "d": {"a": 1}},
    {"id": 1, "x": 7.5, "v": np.ones(2, "f4"), "d": {"b": None}, "o": 1},
    {"o": None, "id": 2, "x": 8, "v": [1]},
    {"id": 3, "x": None, "v": np.ones((1, 2), "u1"), "O": "a"},
]


def uneven(data):
    return data.map(lambda record: UNEVEN[record["id"]])


def uneven_x(record):
    return UNEVEN[record["id"]]["x"]


def some_keys(data):
    return data.map(lambda record: {**record, "o": 1} if record["id"] % 2 else record)


def uneven_batches(data):
    return data.map_batches(
        lambda batch: {**batch, "x": [7]} if batch["id"][0] else {"x": [7.5]}, batch_size=1
    )


def seen(data):
    return data.map(lambda record: {"got": repr(sorted(record.items()))})


def seen_batches(data):
    return data.map_batches(lambda table: {"got": [str(table)]}, batch_size=1, batch_format="arrow")


@pytest.mark.parametrize(
    ("first", "then"),
    [
        (uneven, seen),
        (lambda d: uneven(d).filter(len).with_column("n", len, columns="n INT"), seen),
        (uneven, lambda d: seen(d.filter(lambda r: "o" not in r).with_column("n", len))),
        (some_keys, lambda d: seen(d.filter("id >= 0").with_column("k", "1"))),
        (lambda d: some_keys(d).filter("id >= 0"), seen),
        (lambda d: d.map(lambda r: ["a", 1, 1.5, None][r["id"]]), seen),
        (lambda d: d.map(lambda _: {}), seen),
        (lambda d: d.map(lambda _: None), seen),
        (lambda d: d.map(dict).filter(lambda _: False), seen),
        (uneven_batches, seen),
        (uneven_batches, seen_batches),
        (lambda d: d.map_batches(lambda b: {"id": b["id"].astype("i2")}), seen_batches),
        (lambda d: d.select(t="make_timestamp_ns(id + 1)").map(dict), seen),
        (lambda d: some_keys(d).filter("id IS DISTINCT FROM 2 AND 'order by' > ''"), seen),
        (lambda d: some_keys(d).filter("id IN (SELECT unnest([0, 1]) ORDER BY 1)"), seen),
        (lambda d: some_keys(d).filter("random() < 2"), seen),
        (lambda d: some_keys(d).sample(1), seen),
        (lambda d: some_keys(d).limit(3), seen),
        (lambda d: d.map(lambda r: {"__pickled": 1, "__PICKLED": 2}), seen),
        (lambda d: d.with_column("x", uneven_x).filter(len).with_column("ID", uneven_x), seen),
        (lambda d: d.with_column("x", uneven_x).with_column("X", uneven_x), seen),
        (lambda d: d.filter("id < 0").with_column("x", uneven_x), seen),
        (lambda d: d.with_column("x", lambda b: b["id"].astype("i2"), batch_size=1), seen_batches),
    ],
)
@pytest.mark.costly
def test_a_function_gets_the_same_records_as_without_sharing(first, then):
    data = first(mill.range(4))
    assert list(then(data).union(then(data))) == list(then(data)) * 2


TYPED = {"month": "INTERVAL 1 MONTH", "no": "NULL::INT", "empty": "[]::INT[]", "far": "DATE '12020-01-01'"}


@pytest.mark.parametrize(
    "first",
    [
        lambda d: some_keys(d).with_columns(TYPED),
        lambda d: some_keys(d).with_columns(TYPED).sort("id"),
        lambda d: d.with_columns(TYPED).with_column("x", abs, inputs="id"),
    ],
)
@pytest.mark.costly
def test_typed_columns_keep_their_values_and_types(first):
    data = first(mill.range(2, max_bad=5))
    text = "concat_ws(' ', DATE '2021-02-01' + month, year(far), typeof(no), typeof(empty))"
    left, right = (data.select(text=text).map(dict) for _ in range(2))
    got = list(left.union(right))
    assert got == list(left) * 2
    assert [record["text"][:25] for record in got] == ["2021-03-01 00:00:00 12020"] * 4


def test_a_limit_after_a_query_stops_a_shared_function(log):
    data = mill.range(5000, slots=2).map(log.function).filter("id > 0").limit(2)
    assert ids(data.map(dict).union(data)) == [1, 1, 2, 2]
    assert log.calls < 2500


def test_empty_records_are_also_a_table():
    data = mill.range(2).map(lambda _: {})
    got = seen(data).union(data, data.limit(5))
    assert [record["got"] for record in got] == ["[]"] * 2 + [None] * 4


def test_queries_and_tables_get_unified_schema_beside_a_function(log, tmp_path):
    data = some_keys(mill.range(2).map(log.function))
    keys = data.map(lambda r: {"id": r["id"], "has": "o" in r})
    got = keys.join(data, "id").join(data.filter("id >= 0"), "id").sort("id")
    for _ in range(2):
        got.write(tmp_path / "out.parquet", key="k", store=tmp_path / "store", rate="99/s")
    assert list(mill.read(tmp_path / "out.parquet")) == [
        {"id": 0, "has": False, "o": None, "o_1": None},
        {"id": 1, "has": True, "o": 1, "o_1": 1},
    ]
    assert log.calls == 2


def test_an_incremental_job_shares_only_among_its_tables(log, tmp_path):
    (tmp_path / "in.csv").write_text("id\n1\n")
    new, table = mill.read(tmp_path / "in.csv"), mill.range(N).map(log.function)
    data = new.join(table, "id").join(table.filter("id > 0"), "id")
    data.write(tmp_path / "out", incremental=True)
    assert (ids(mill.read(tmp_path / "out")), log.calls) == ([1], N)
    both = new.map(log.function)
    with pytest.raises(TypeError, match="first write that Dataset"):
        both.join(both, "id").write(tmp_path / "other", incremental=True)
    assert log.calls == N


def test_sharing_works_on_a_cluster(cluster):
    client = mill.connect(cluster.server)
    (cluster.root / "shared.txt").write_text("".join(f"{n}\n" for n in range(2000)))
    data = client.read(cluster.root / "shared.txt")
    sample = data.sample(0.5)
    parts = sample.map(lambda line: {"line": line}).union(data.join(sample, "line", "anti"))
    assert Counter(record["line"] for record in parts) == Counter(map(str, range(2000)))
    drawn = client.from_items(ALL).map(lambda _: {"id": os.urandom(8).hex()})
    assert drawn.join(drawn, "id").count() == N
    some = client.range(2).map(lambda r: {"o": 1} if r["id"] else {"p": 1})
    keys = some.map(lambda r: {"keys": "".join(r)}).union(some)
    assert Counter(record["keys"] for record in keys) == {"p": 1, "o": 1, None: 2}


def test_a_sample_with_a_comment_is_drawn_once():
    data = mill.range(200)
    half = data.sql("FROM input USING /* half */ SAMPLE 50% (bernoulli)")
    assert ids(half.union(data.join(half, "id", "anti"))) == list(range(200))


@pytest.mark.parametrize(
    "query",
    [
        "FROM input USING -- don't\nSAMPLE 5",
        "FROM input USING/* a /* b */ it's */SAMPLE 5",
        "SELECT '--', \"/*\", $a$ -- $a$, E'\\' --', random/**/() FROM input",
        "FROM input ORDER /**/ BY k LIMIT /**/ 5",
    ],
)
def test_randomness_is_detected_despite_sql_comments(query):
    assert new_step(query, [], []).draws


def test_keywords_in_sql_comments_are_ignored():
    assert not new_step("FROM input /* random() */", [], []).draws
    assert not unifies_schema("FROM input /* ORDER BY id */")
    assert unifies_schema("FROM input /* don't */ ORDER BY 'a' || id")
