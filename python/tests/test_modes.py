"""Functions that filter, set a column or get groups, against plain Python."""

import math
import os
from collections import defaultdict

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import millrace as mill

N = 60
TABLE = pa.table(
    {
        "n": pa.array(range(N), pa.int16()),
        "big": [None if n % 4 else 2**62 + n for n in range(N)],
        "at": pa.array(range(N), pa.timestamp("ns")),
        "v": pa.array([[n, -n] for n in range(N)], pa.list_(pa.float32(), 2)),
    }
)


async def awaited(n):
    return n % 3


class Remainder:
    def __call__(self, record):
        return record.pop("n") % 3


REMAINDERS = [
    (Remainder, {}),
    (awaited, {"inputs": "n"}),
    (lambda v, n, again: (n + again + int(v[1])) % 3, {"inputs": ["v", "n", "n"], "threads": True}),
    (lambda batch: batch["n"] % 3, {"batch_size": 7}),
    (lambda n: pc.subtract(n, pc.multiply(pc.divide(n, 3), 3)), {"inputs": "n", "batch_format": "arrow"}),
]


@pytest.mark.parametrize(("function", "options"), REMAINDERS)
def test_filter_keeps_all_types(function, options):
    got = mill.read(TABLE).filter(function, **options).to_arrow()
    assert got == TABLE.filter([n % 3 > 0 for n in range(N)])


@pytest.mark.parametrize(("function", "options"), REMAINDERS)
def test_with_column_keeps_other_columns(function, options):
    got = mill.read(TABLE).with_column("rest", function, **options).to_arrow()
    assert got.drop_columns("rest") == TABLE
    assert got["rest"].to_pylist() == [n % 3 for n in range(N)]


def test_values_stay_with_their_records_after_failures(tmp_path):
    def text(n):
        if n in (10, 30) and not (tmp_path / str(n)).exists():
            (tmp_path / str(n)).touch()
            return os._exit(1) if n == 10 else 1 / 0
        if n == 20:
            raise mill.BadRecord("no")
        return {40: "misfit", 45: "\ud800", 50: None}.get(n, -n)

    got = mill.read(TABLE).with_column("big", text, inputs="n", columns="big INTEGER", max_bad=3)
    want = [(n, None if n == 50 else -n) for n in range(N) if n not in (20, 40, 45)]
    assert [(r["n"], r["big"]) for r in got] == want


@pytest.mark.parametrize(
    ("verb", "message"),
    [
        (lambda d: d.filter(bool, inputs="m"), 'no column "m"'),
        (lambda d: d.map(lambda r: r).filter(bool, inputs="m"), "lacks the column 'm'"),
        (lambda d: d.filter(lambda b: [True], batch_size=5), "1 values for 5 records"),
        (lambda d: d.with_column("m", lambda b: b, batch_size=4), "returned one dict"),
        (lambda d: d.with_column("m", len, columns="n BIGINT"), "only the column that the function sets"),
    ],
)
def test_misused_verb_raises_job_error(verb, message):
    with pytest.raises(mill.JobError, match=message):
        verb(mill.read(TABLE)).count()


def test_filter_keeps_text_lines_as_strings(tmp_path):
    (tmp_path / "a.txt").write_text("a\n\nbc\nd\n")
    data = mill.read(tmp_path / "a.txt").filter(bool).limit(9).filter(lambda line: line != "d", inputs="line")
    assert list(data.map(lambda line: {"text": line.upper()})) == [{"text": "A"}, {"text": "BC"}]


@pytest.mark.parametrize("before", [lambda d: d, lambda d: d.map(lambda r: r, partitions=3)])
def test_map_groups_makes_one_call_per_group(before):
    keys = [None, math.nan, -math.nan, 0.0, -0.0, 1.5, 1.5]
    records = [{"n": n, "x": keys[n % 7], "s": "a" if n % 50 else None} for n in range(9000)]
    want = defaultdict(list)
    for r in records:
        want[str(r["x"]).lstrip("-"), r["s"]].append(r["n"])
    groups = before(mill.read(pa.Table.from_pylist(records), batches=3)).groupby(["x", "s"])
    got = groups.map_groups(lambda g: {"all": [g["n"].tolist()]})
    assert sorted(r["all"] for r in got) == sorted(want.values())


def test_failed_group_is_not_split():
    def size(group):
        assert 4 not in group["n"]
        return {"size": [len(group["n"])]}

    groups = mill.read(TABLE).with_column("k", "n % 3").groupby("k")
    assert list(groups.map_groups(size, retries=0, max_bad=1)) == [{"size": N / 3}] * 2
