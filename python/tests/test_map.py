"""`mill.map` gives the answers of the built-in `map`."""

import asyncio
import collections
import dataclasses
import datetime
import decimal
import itertools
import os
import subprocess
import sys
import threading
import time
import types
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

import millrace as mill

VALUES = [
    *(None, True, 0, -7, 2**64, -(10**100), 0.1, -0.0, float("nan"), float("inf"), 1j),
    *("", " ", "12", "gAU=", "'", "a\nb\r", "\0", "é", "\ud800", "a\\b", b"", b"\xff", bytearray(2)),
    *([], [[1], None], (), (1, "a"), {}, {1: {2}}, range(3), ValueError("returned, not raised")),
    *(decimal.Decimal("1.50"), datetime.date(2026, 1, 2), collections.Counter("aab")),
]


@pytest.mark.parametrize("threads", [False, True])
def test_map_round_trips_values(threads: bool) -> None:
    assert repr(list(mill.map(lambda value: value, iter(VALUES), threads=threads))) == repr(VALUES)


@pytest.mark.parametrize("items", [range(0), range(-5, 200_000)])
def test_map_keeps_input_order(items: range) -> None:
    assert list(mill.map(lambda n: n * n, items)) == [n * n for n in items]


def test_an_item_above_the_default_record_limit() -> None:
    item = os.urandom(13 << 20)
    assert list(mill.map(lambda data: data[::-1], [b"ab", item])) == [b"ba", item[::-1]]


def test_values_are_pickled_before_they_change() -> None:
    def items() -> Iterator[list[int]]:
        item = [0]
        for n in range(300):
            item[0] = n
            yield item

    result = [0]

    def negate(item: list[int]) -> list[int]:
        result[0] = -item[0]
        return result

    assert list(mill.map(negate, items())) == [[-n] for n in range(300)]


def test_a_cluster_delivers_the_results_before_an_error(cluster: Any) -> None:
    def invert(x: int) -> float:
        time.sleep(0.5)
        return 1 / (9 - x)

    got = []
    with pytest.raises(mill.JobError, match="ZeroDivisionError"):
        for y in mill.connect(cluster.server).map(invert, range(10), retries=0):
            got.append(y)
    assert got == [1 / (9 - x) for x in range(9)]


def test_the_callers_classes_keep_their_identity(cluster: Any) -> None:
    @dataclasses.dataclass
    class Point:
        x: int

    @dataclasses.dataclass
    class Box:
        content: object

    methods = Point.__init__, Box.__init__
    for run in (mill.map, mill.connect(cluster.server).map):
        assert list(run(lambda p: Box(p), [Point(1), 2])) == [Box(Point(1)), Box(2)]
    assert (Point.__init__, Box.__init__) == methods


def test_functions_as_items_and_results() -> None:
    (composed,) = mill.map(lambda f: lambda n: f(f(n)), [lambda n: n + 3])
    assert composed(1) == 7


def test_a_class_is_made_once_in_each_process() -> None:
    class Counter:
        def __init__(self, start: int) -> None:
            self.calls = start

        def __call__(self, _: int) -> int:
            self.calls += 1
            return self.calls

    assert sorted(mill.map(Counter, range(50), args=[100], slots=1)) == list(range(101, 151))


def test_coroutines_run_concurrently() -> None:
    started = []

    async def meet(n: int) -> int | None:
        started.append(n)
        while len(started) < 8:
            await asyncio.sleep(0.001)
        return n or None

    assert list(mill.map(meet, range(20), concurrency=8, rate="10000/s")) == [None, *range(1, 20)]


def test_yielded_values_become_a_list() -> None:
    async def count(n: int) -> AsyncIterator[int]:
        for i in range(n):
            yield i

    functions: list[Any] = [count, lambda n: (i for i in range(n))]
    for function in functions:
        assert list(mill.map(function, [0, 2])) == [[], [0, 1]]


def test_a_result_arrives_before_the_job_ends(tmp_path: Path) -> None:
    seen = tmp_path / "seen"

    def wait(n: int) -> int:
        while n and not seen.exists():
            time.sleep(0.01)
        return n

    results = mill.map(wait, range(100))
    assert next(results) == 0
    seen.touch()
    assert list(results) == list(range(1, 100))


def test_only_the_failed_item_is_called_again(tmp_path: Path) -> None:
    def invert(n: int) -> float:
        with open(tmp_path / "calls", "a") as calls:
            calls.write(f"{n}\n")
        return 1 / n

    items = range(-700, 300)
    results = mill.map(invert, items, max_bad=1, retries=1)
    assert list(results) == [1 / n for n in items if n]
    assert sorted(map(int, (tmp_path / "calls").read_text().split())) == sorted([*items, 0])
    assert [bad.input for bad in results.bad] == [0]
    with pytest.raises(ZeroDivisionError):
        results.bad[0].replay()


def test_failure_of_each_kind_is_attributed_to_its_item() -> None:
    def fail(item: Any) -> Any:
        if item == "crash":
            os._exit(3)
        return threading.Lock() if item == "lock" else item + 0

    large = os.urandom(2 << 20)
    results = mill.map(fail, [*range(900), "crash", *range(900), large, 5], max_bad=3, retries=0)
    assert list(results) == [*range(900), *range(900), 5]
    assert [bad.input for bad in results.bad] == ["crash", large]
    with pytest.raises(mill.JobError, match="can't be pickled"):
        list(mill.map(fail, ["lock"], max_bad=3))


def test_job_error_contains_failed_item() -> None:
    with pytest.raises(mill.JobError, match="KeyError") as caught:
        list(mill.map(lambda row: row["a"], [{"a": 1}, {"b": 2}], retries=0))
    assert caught.value.input == {"b": 2}


def test_unusable_items_are_refused() -> None:
    with pytest.raises(TypeError, match="index 5000 can't be pickled"):
        mill.map(repr, [*range(5000), threading.Lock()])
    with pytest.raises(ValueError, match="islice"):
        mill.map(repr, itertools.count())


def test_a_key_continues_only_with_the_same_items(tmp_path: Path) -> None:
    script = """
import dataclasses, os, sys
import millrace as mill

@dataclasses.dataclass
class Item:
    n: int
    tags: set

def check(item):
    if not isinstance(item, Item):
        return item
    assert item.n != 9 or os.path.exists("fixed")
    os.mkdir(str(item.n))  # fails in a second call
    return item

first = int(sys.argv[1])
items = [Item(n, set("abcdef")) for n in range(first, first + 10)]
items += [{"tags": set("abcdef")}, frozenset("abcdef")]
assert list(mill.map(check, items, key="items", retries=0, slots=1)) == items
"""

    def run(first: int) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", script, str(first)]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert "JobError" in run(0).stderr
    (tmp_path / "fixed").touch()
    assert "the items" in run(10).stderr
    done = run(0)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
@pytest.mark.costly
def test_memory_is_constant_over_ten_million_results() -> None:
    script = r"""
import re, resource
import millrace as mill

n = 10_000_000
assert sum(mill.map(lambda i: i << 200, range(n), slots=2)) == n * (n - 1) << 199
print(re.search(r"VmHWM:\s*(\d+)", open("/proc/self/status").read())[1])
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""
    caller, engine = (int(kb) >> 10 for kb in subprocess.check_output([sys.executable, "-c", script]).split())
    assert caller < 60
    assert engine < 400  # the encoded results alone take 400 MB


def test_pairs_skip_the_bad_items() -> None:
    results = mill.map(int, iter(["é", "1", None, 2.5, "é"]), max_bad=3, retries=0)
    assert list(results.pairs()) == [("1", 1), (2.5, 2)]
    assert len(results.bad) == 3
    with pytest.raises(RuntimeError, match="already"):
        results.pairs()


def test_unbounded_items_fail_before_disk_is_full(monkeypatch: Any, capsys: Any) -> None:
    monkeypatch.setattr("millrace._map._DISK_CHECK_CHARACTERS", 100)
    monkeypatch.setattr("shutil.disk_usage", lambda _: types.SimpleNamespace(free=1000))
    with pytest.raises(OSError, match="islice"):
        mill.map(repr, itertools.repeat(1))
    assert capsys.readouterr().err.count("reads all items") == 1


def test_stored_results_keep_their_class_after_a_change(tmp_path: Path) -> None:
    Area, Box = collections.namedtuple("Area", "n"), collections.namedtuple("Box", "n")
    options: Any = {"store": tmp_path, "key": "boxes", "retries": 0, "slots": 1, "batch_records": 1}
    with pytest.raises(mill.JobError):
        list(mill.map(lambda n: Box(1 // n), [1, 0], **options))
    results = mill.map(lambda n: Box(1 // n) if n else Area(0), [1, 0], **options)
    assert list(map(type, results)) == [Box, Area]
