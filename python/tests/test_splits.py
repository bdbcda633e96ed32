"""Sources of the caller's own, and the guide's recipes for them."""

from __future__ import annotations

import collections
import csv
import dataclasses
import datetime as dt
import io
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from conftest import Cluster, until

import millrace as mill

GUIDE = Path(__file__).parents[2] / "docs/guides/sources.md"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def numbers(data):
    return [record["n"] for record in data]


@pytest.mark.parametrize("columns", [None, "n BIGINT"])
@pytest.mark.costly
def test_read_splits_accepts_supported_result_types(columns):
    def read(split):
        yield pa.record_batch({"n": [0, 1]})
        yield {"n": np.array([2])}
        yield pd.DataFrame({"n": [3]})
        yield [{"n": 4}, pa.table({"n": [5]})]
        yield collections.namedtuple("Row", "n")(6)
        yield None
        yield pa.table({"n": [7]}).to_reader()

    def one_of(split):
        return [read(split), {"n": 8}, {"n": [9, 10]}, pd.DataFrame({"n": [11]}), None][split]

    assert numbers(mill.read_splits(range(5), one_of, columns=columns)) == list(range(12))


def test_each_split_is_a_batch():
    data = mill.read_splits(range(50), lambda n: {"n": n}, columns="n BIGINT")
    assert numbers(data) == list(range(50))
    assert data.run.stats["job"]["stats"]["batches_done"] == "50"


@pytest.mark.costly
def test_read_splits_rejects_invalid_use():
    for read, message in [
        (lambda _: [(1, "a")], r"dict\(zip"),
        (lambda _: [[1, 2]], r"dict\(zip"),
        (lambda _: csv.reader(["a,b"]), r"dict\(zip"),
        (lambda _: {"n": pd.DataFrame({"n": [1]})}, "dict of tables"),
        (lambda _: iter([{"n": [1]}, {"n": None}]), r"yield \[record\]"),
        (lambda _: pa.table({"m": [1]}), 'declares the column "n"'),
    ]:
        with pytest.raises(mill.JobError, match=message):
            list(mill.read_splits([0], read, columns="n BIGINT"))
    with pytest.raises(TypeError, match="list of splits"):
        mill.read_splits("*.xlsx", print)
    with pytest.raises(TypeError, match="index 1 can't be pickled"):
        mill.read_splits([0, (n for n in [1])], print)


def test_read_function_is_called_according_to_its_signature():
    class Reader:
        def __init__(self, more):
            self.more = more

        def __call__(self, split, names):
            return {names[0]: split + self.more}

    async def later(split, more, *, columns):
        yield {columns[0]: split + more}

    for read, args in [(Reader, [1]), (later, [1]), (lambda split, more=1: {"n": split + more}, [])]:
        assert numbers(mill.read_splits([1, 2], read, columns=["n"], args=args)) == [2, 3]


@pytest.mark.parametrize(
    "chain, asked, answer",
    [
        (lambda d: d, "a B c", {"a": 1, "B": 2, "c": 3}),
        (lambda d: d.filter("c > 0").with_column("d", "b + 1").select("d"), "B c", {"d": 3}),
        (lambda d: d.drop_columns("a").map(lambda r: {"n": len(r)}), "B c", {"n": 2}),
        (lambda d: d.filter(lambda b: b > 0, inputs=["B"]).aggregate(n="sum(c)"), "B c", {"n": 3}),
        (lambda d: d.aggregate(n="count(*)"), "a", {"n": 1}),
        (lambda d: d.map(lambda r: {"n": r["a"] + r["c"]}).select("n"), "a B c", {"n": 4}),
        (lambda d: d.sql("SELECT input::JSON->>'c' AS n FROM input"), "a B c", {"n": "3"}),
        (lambda d: d.sql("SELECT *, * FROM input").select("c_1"), "a B c", {"c_1": 3}),
        (lambda d: d.sql("SELECT unnest({c: 0}), * FROM input").select("c_1"), "a B c", {"c_1": 3}),
    ],
)
@pytest.mark.costly
def test_read_function_receives_only_used_columns(chain, asked, answer):
    def read(split, columns):
        assert columns == asked.split()
        yield pa.table({name: [" aBc".index(name)] for name in columns})

    assert list(chain(mill.read_splits([0], read, columns=dict.fromkeys("aBc", "INT")))) == [answer]


@pytest.mark.costly
def test_splits_of_any_type_are_iterated_once():
    @dataclasses.dataclass
    class Range:
        end: int

    def read(split):
        return {"n": str(split.end if isinstance(split, Range) else split)[:9]}

    splits = [None, "", "a\nb", 2**70, Range(3), Path("p"), None]
    data = mill.read_splits(iter(splits), read)
    assert numbers(data) == numbers(data) == [read(split)["n"] for split in splits]
    assert numbers(mill.read_splits(["x" * (2 << 20), Range(4)], read)) == ["x" * 9, "4"]


def test_python_types_declare_columns():
    data = mill.read_splits([0], lambda _: ["a", "b"], columns={"line": str, "x": float})
    assert data.schema() == {"line": "VARCHAR", "x": "DOUBLE"}
    assert list(data) == [{"line": "a", "x": None}, {"line": "b", "x": None}]


def test_unsupported_database_error_points_to_recipe():
    with pytest.raises(mill.JobError, match=r"sources\.md#sqlite-and-mysql"):
        mill.read("sqlite:///shop.db").count()


def test_empty_split_list_gives_empty_dataset():
    assert mill.read_splits([], print).count() == 0
    assert mill.read_splits([], print, columns="n INT").to_arrow().schema.names == ["n"]


def test_write_delta_rejects_dataset_without_columns():
    with pytest.raises(mill.JobError, match="column"):
        mill.from_items([]).write_delta("table")


@pytest.mark.parametrize("columns", [None, "n BIGINT"])
def test_a_later_function_has_its_own_batches(columns):
    data = mill.read_splits([0], lambda _: {"n": range(100)}, columns=columns).map(lambda record: record)
    assert numbers(data) == list(range(100))
    assert re.search(r"stage 2: in batches sized.*\n.*stage 1: in batches of one call", data.explain())


def failing(folder, fail):
    """Returns a function whose split 1 fails after 20 MB, as long as `fail` does. It logs its calls."""

    def read(split):
        (folder / f"call-{split}-{os.urandom(8).hex()}").touch()
        for i in range(3):
            if split == 1 and i == 2:
                fail(len(list(folder.glob("call-1-*"))))
            yield pa.table({"n": [3 * split + i], "pad": [bytes(10 << 20 if split == 1 else 0)]})

    return read


@pytest.mark.parametrize("fail", [lambda call: 1 / (call - 1), lambda call: call > 1 or os._exit(1)])
@pytest.mark.costly
def test_a_failed_split_is_read_again(tmp_path, fail):
    assert numbers(mill.read_splits(range(3), failing(tmp_path, fail)).select("n")) == list(range(9))


@pytest.mark.costly
def test_read_splits_resumes_after_worker_is_killed(tmp_path):
    read = failing(tmp_path, lambda call: call > 1 or (os.kill(os.getppid(), 9), os._exit(1)))
    data = mill.read_splits(range(3), read, columns="n INT, pad BLOB").select("n")
    with pytest.raises(mill.JobError, match="signal 9"):
        data.write("out/", key="killed")
    data.write("out/", key="killed")
    assert sorted(numbers(mill.read("out/"))) == list(range(9))


@pytest.mark.costly
def test_a_bad_split_is_dead_lettered_whole_and_retried(tmp_path):
    read = failing(tmp_path, lambda _: (tmp_path / "mended").read_text())
    data = mill.read_splits(range(3), read, columns="n INT, pad BLOB", max_bad=1, retries=0).select("n")
    run = data.write("out/", key="bad")
    assert sorted(numbers(mill.read("out/"))) == [0, 1, 2, 6, 7, 8]
    assert [bad.input for bad in run.bad] == [1]
    with pytest.raises(FileNotFoundError):
        run.bad[0].replay()

    (tmp_path / "mended").touch()
    assert not data.write("out/", key="bad").bad
    assert sorted(numbers(mill.read("out/"))) == list(range(9))
    assert len(list(tmp_path.glob("call-[02]-*"))) == 2


def test_read_splits_works_on_a_cluster(cluster: Cluster):
    def read(split, columns):
        yield from (dict.fromkeys(columns, n) for n in split)
        assert 9 not in split

    splits = [range(3), range(8, 10), range(3, 5)]
    data = mill.connect(cluster.server).read_splits(
        splits, read, columns="n INT, m INT", max_bad=1, retries=0
    )
    data = data.groupby("n").count()
    assert list(data) == [{"n": n, "count()": 1} for n in range(5)]
    assert [bad.input for bad in data.bad] == [range(8, 10)]


MEASURED = """
import os, sys
import millrace as mill

def read(count):
    import pyarrow as pa
    batch = pa.record_batch({"text": [os.urandom(500).hex() for _ in range(10_000)]})
    for _ in range(count):
        yield batch

data = mill.read_splits([int(sys.argv[1]) // 10], read, columns="text VARCHAR", slots=2)
data.aggregate(n="sum(strlen(text))").write("size.csv")
"""


def memory_of(pid):
    """Returns the resident bytes of a process and of each descendant."""
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        children = " ".join(path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    except OSError:  # it has ended
        return []
    return [pages * os.sysconf("SC_PAGESIZE"), *(n for child in children.split() for n in memory_of(child))]


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.costly
def test_a_split_need_not_fit_into_memory():
    megabytes, most = (5000, 500) if os.environ.get("SPLIT_TESTS") == "full" else (700, 700)
    samples = []
    with subprocess.Popen([sys.executable, "-c", MEASURED, str(megabytes)]) as job:
        until(lambda: samples.append(memory_of(job.pid)) or job.poll() is not None)
    assert numbers(mill.read("size.csv")) == [megabytes * 1_000_000]
    assert max(map(len, samples)) >= 3  # the caller, the engine and the function
    print(f"{megabytes} MB passed with at most {(peak := max(map(sum, samples)) / 1e6):.0f} MB")
    assert peak < most


def recipe(anchor, path):
    """Runs the recipe to which the refusal of a file links, and returns its variables."""
    with pytest.raises(mill.JobError, match=f"docs/guides/sources.md#{anchor}"):
        mill.read(path).count()
    found = re.search(f"(?ms)^## (?i:{anchor.replace('-', ' ')})$.*?```python(.*?)```", GUIDE.read_text())
    exec(found[1], scope := {"__name__": "__main__"})
    return scope


@pytest.mark.costly
def test_excel_recipe():
    import openpyxl

    for name in "ab":
        book = openpyxl.Workbook()  # its first sheet stays empty
        for month in 1, 2:
            sheet = book.create_sheet()
            for row in (
                ["shop", "day", "total"],
                [name, dt.datetime(2025, month, 1), 1.5],
                [],
                [name, None, 2],
            ):
                sheet.append(row)
        book.save(f"{name}.xlsx")
    assert [tuple(record.values()) for record in recipe("excel", "a.xlsx")["sales"]] == [
        row for s in "ab" for m in (1, 2) for row in [(s, dt.datetime(2025, m, 1), 1.5), (s, None, 2)]
    ]


def test_sqlite_recipe():
    rows = [(-5, "Ann", 1.5), (99_994, None, 2.0), (99_995, "Bo", None), (399_995, "Ann", 4.0)]
    with closing(sqlite3.connect("shop.db")) as db, db:
        db.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, total REAL)")
        db.executemany("INSERT INTO orders VALUES (?, ?, ?)", rows)
    orders = recipe("sqlite-and-mysql", "shop.db")["orders"]
    assert [tuple(record.values()) for record in orders] == rows
    assert orders.sum("total") == 7.5


def test_warc_recipe():
    from warcio import StatusAndHeaders, WARCWriter

    day = dt.datetime(2025, 1, 2, tzinfo=dt.timezone.utc)
    pages = [{"url": f"http://example.org/{n}", "time": day, "content": bytes([255, n])} for n in range(2)]
    for n, page in enumerate(pages):
        with open(f"{n}.warc.gz", "wb") as file:
            writer, ok = WARCWriter(file), StatusAndHeaders("200 OK", [], "HTTP/1.1")
            writer.write_record(writer.create_warcinfo_record("crawl", {}))
            parts = {"http_headers": ok, "warc_headers_dict": {"WARC-Date": "2025-01-02T00:00:00Z"}}
            content = io.BytesIO(page["content"])
            writer.write_record(writer.create_warc_record(page["url"], "response", content, **parts))
    assert list(recipe("warc", "0.warc.gz")["pages"]) == pages
