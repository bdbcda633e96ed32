"""Functions that filter, set a column or get groups, against plain Python."""

import math
import os
from collections import defaultdict

import numpy as np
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
@pytest.mark.costly
def test_filter_keeps_all_types(function, options):
    got = mill.read(TABLE).filter(function, **options).to_arrow()
    assert got == TABLE.filter([n % 3 > 0 for n in range(N)])


@pytest.mark.parametrize(("function", "options"), REMAINDERS)
@pytest.mark.costly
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
@pytest.mark.costly
def test_misused_verb_raises_job_error(verb, message):
    with pytest.raises(mill.JobError, match=message):
        verb(mill.read(TABLE)).count()


def test_filter_keeps_text_lines_as_strings(tmp_path):
    (tmp_path / "a.txt").write_text("a\n\nbc\nd\n")
    data = mill.read(tmp_path / "a.txt").filter(bool).limit(9).filter(lambda line: line != "d", inputs="line")
    assert list(data.map(lambda line: {"text": line.upper()})) == [{"text": "A"}, {"text": "BC"}]


@pytest.mark.parametrize("before", [lambda d: d, lambda d: d.map(lambda r: r, partitions=3)])
@pytest.mark.costly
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


def many_groups():
    """Returns 600 groups of 5 rows, which the column `k` numbers. Only every seventh group has a NULL."""
    rows = [{"k": n % 600, "n": n, "gap": n if n % 7 or n >= 600 else None} for n in range(3000)]
    return mill.read(pa.Table.from_pylist(rows)).groupby("k")


def test_small_groups_share_their_record_batches():
    firsts = many_groups().map_groups(lambda g: {"k": g["k"][:1]}, columns="k BIGINT")
    chunks = firsts.map_batches(
        lambda t: {"rows": [c.num_rows for c in t.to_batches()]}, batch_format="arrow"
    )
    sizes = [r["rows"] for r in chunks]
    assert sum(sizes) == 600 and len(sizes) < 100


@pytest.mark.parametrize("batch_format", ["numpy", "pandas", "arrow", "polars"])
@pytest.mark.costly
def test_each_group_gets_its_own_rows_and_types(batch_format):
    pytest.importorskip(batch_format.replace("arrow", "pyarrow"))
    kept = []

    def describe(group):
        column = group["n"].to_pylist() if batch_format == "arrow" else list(group["n"])
        if batch_format == "numpy":
            assert hasattr(group["gap"], "mask") == (column[0] % 7 == 0)
            assert all(array.tolist() == [-1] * 5 for array in kept[-3:])
            group["n"][:] = -1
            kept.append(group["n"])
        k = int(column[0])
        return [None, {"k": [k], "sum": [sum(column)]}, [{"k": k, "sum": float(sum(column))}]][k % 3]

    got = many_groups().map_groups(describe, batch_format=batch_format, retries=0)
    assert sorted((r["k"], r["sum"]) for r in got) == [(k, 5 * k + 6000) for k in range(600) if k % 3]


def test_only_a_group_with_null_can_lose_its_mask(capsys):
    many_groups().map_groups(lambda g: {"twice": g["gap"] * 2}).count()
    assert "has no mask" not in capsys.readouterr().err
    many_groups().map_groups(
        lambda g: {"gap": np.asarray(g["gap"]) if g["k"][0] == 350 else g["gap"]}
    ).count()
    assert "has no mask" in capsys.readouterr().err


def test_failures_name_their_own_groups(tmp_path):
    def first(group):
        yield {"k": [k := int(group["k"][0])]}
        if k == 300:
            os._exit(1)
        assert k != 400
        if k == 500:
            raise mill.BadRecord("no")

    run = many_groups().map_groups(first, retries=0, max_bad=3).write(tmp_path / "k.parquet")
    assert sorted(r["k"] for r in mill.read(tmp_path / "k.parquet")) == sorted(
        {*range(600)} - {300, 400, 500}
    )
    assert sorted(int(bad.input["k"][0]) for bad in run.bad) == [300, 400, 500]


def test_a_column_keeps_the_order_of_mixed_values():
    reused = []

    def value(n):
        reused[:] = [n]
        return reused if n % 1000 == 999 else [n, None, "é\n", str(n), n / 2, n > 9, b"x"][n // 2 % 7]

    data = mill.range(9000).with_column("x", value, inputs="id").map(lambda r: {"x": repr(r["x"])})
    assert [r["x"] for r in data] == [repr(value(n)) for n in range(9000)]
    kept = mill.range(9000).filter(value, inputs="id")
    assert [r["id"] for r in kept] == [n for n in range(9000) if value(n)]
