"""Streams that read an iterable of dicts. Most tests run both locally and on a cluster."""

import collections
import dataclasses
import datetime
import enum
import gc
import itertools
import os
import queue
import signal
import subprocess
import sys
import threading
import types
import uuid
from decimal import Decimal
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from conftest import until

import millrace as mill

PER_MINUTE = "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, count(*) AS n FROM input GROUP BY ALL"


def at(minute):
    return datetime.datetime(2026, 3, 1, 8, minute)


@dataclasses.dataclass
class Place:
    """Where a test's jobs run. `name` identifies them on a cluster."""

    cluster: object
    folder: Path
    name: str

    @property
    def code(self):
        return f"mill.connect({self.cluster.server!r})" if self.cluster else "mill"

    def follow(self, items, **options):
        client = mill.connect(self.cluster.server) if self.cluster else mill
        return client.read(items, follow=True, name=self.name, **options)

    def await_cancellation(self):
        def states():
            return [job["state"] for job in self.cluster.ask("list")["jobs"] if job["name"] == self.name]

        if self.cluster:
            until(lambda: states() != ["JOB_STATE_RUNNING"])
            assert states() == ["JOB_STATE_CANCELLED"]


@pytest.fixture(params=["local", "cluster"])
def place(request, tmp_path):
    cluster, name = (
        request.getfixturevalue("cluster") if request.param == "cluster" else None,
        uuid.uuid4().hex,
    )
    return Place(cluster, cluster.root / name if cluster else tmp_path / name, name)


def from_queue(*first):
    """Returns a queue, and a generator of its items, which raises an exception item and ends at None."""
    inbox = queue.SimpleQueue()

    def items():
        yield from first
        for item in iter(inbox.get, None):
            if isinstance(item, BaseException):
                raise item
            yield item

    return inbox, items()


def await_feeder_end():
    until(lambda: all(thread.name != "millrace-feed" for thread in threading.enumerate()))


def test_each_result_arrives_before_the_next_item(place):
    inbox, items = from_queue({"v": 0})
    data = place.follow(items).sql("SELECT v + 1 AS v FROM input").map(lambda r: {"v": 2 * r["v"]})
    got = []
    for record in data:
        got.append(record["v"])
        inbox.put(record if len(got) < 3 else None)
    assert got == [2, 6, 14]
    assert data.run.stats["job"]["state"] == "JOB_STATE_DONE"


@pytest.mark.costly
def test_a_long_item_does_not_end_the_stream(place):
    items = ({"s": "x" * size} for size in (1, 20 << 20, 2))
    data = place.follow(items, max_bad=1).sql("SELECT length(s) AS n FROM input")
    assert list(data) == [{"n": 1}, {"n": 2}]
    assert len(data.bad) == 1


def test_the_end_of_the_items_closes_windows(place):
    counts = place.follow({"ts": at(minute)} for minute in (0, 0, 1)).sql(PER_MINUTE)
    assert list(counts) == [{"minute": at(0), "n": 2}, {"minute": at(1), "n": 1}]


def test_more_data_than_the_buffers_hold_arrives_in_order(place):
    def items():
        reused = {"text": "x" * 200}
        for reused["v"] in range(50_000):
            yield reused

    assert [record["v"] for record in place.follow(items())] == list(range(50_000))


@pytest.mark.parametrize(
    ("last", "error", "text"),
    [
        (OSError("sensor lost"), OSError, "sensor lost"),
        ({"ts": object()}, TypeError, "item 2 .*a value of type object"),
    ],
)
def test_an_exception_is_not_the_end_of_the_input(place, last, error, text):
    inbox, items = from_queue({"ts": at(0)}, {"ts": at(30)})
    got = []
    with pytest.raises(error, match=text):
        for record in place.follow(items, idle="1h").sql(PER_MINUTE):
            got.append(record)
            inbox.put(last)
    assert got == [{"minute": at(0), "n": 1}]
    place.await_cancellation()


def test_a_sink_gets_all_items(place, capfd):
    run = place.follow([{"v": 1}, {"v": 2}]).write(place.folder)
    assert (run.records_in, list(mill.read(place.folder))) == (2, [{"v": 1}, {"v": 2}])
    assert "Ctrl-C" not in capfd.readouterr().err


def test_a_background_stream_reports_the_exception(place, capfd):
    inbox, items = from_queue({"ts": at(0)}, {"ts": at(30)})
    counts = place.follow(items, idle="1h").sql(PER_MINUTE)
    running = counts.for_each(lambda r: print("closed", r["minute"].minute, file=sys.stderr), wait=False)
    said = []
    until(lambda: said.append(capfd.readouterr().err) or "closed 0" in "".join(said) or running.wait(0))
    inbox.put(SystemExit("sensor lost"))
    with pytest.raises(SystemExit, match="sensor lost"):
        running.wait()
    said = capfd.readouterr().err
    assert "the stream has failed: SystemExit('sensor lost')" in said and "closed 30" not in said
    place.await_cancellation()


def test_stopping_a_stream_on_a_cluster_warns_about_its_sink(cluster, capfd):
    inbox, items = from_queue({"v": 1})
    data = mill.connect(cluster.server).read(items, follow=True)
    with data.write(cluster.root / uuid.uuid4().hex, wait=False, quiet=True) as running:
        running._job._events.await_submission()
    inbox.put(None)
    assert "were not written: to write all records, end the input" in capfd.readouterr().err


def test_stopping_a_stream_on_a_cluster_commits_what_it_has_processed(cluster, capfd):
    def last_is_loud(record):
        if record["v"] == 99:
            print("got 99", file=sys.stderr)
        return record

    inbox, items = from_queue(*({"v": v} for v in range(100)))
    folder, said = cluster.root / uuid.uuid4().hex, []
    data = mill.connect(cluster.server).read(items, follow=True).map(last_is_loud)
    with data.write_json(folder, wait=False) as running:
        until(lambda: said.append(capfd.readouterr().err) or "got 99" in "".join(said) or running.wait(0))
    inbox.put(None)
    assert sum(len(path.read_text().splitlines()) for path in folder.glob("part*")) == 100


def test_a_killed_binary_names_the_job_that_it_leaves(cluster, capfd, monkeypatch):
    inbox, items = from_queue({"v": 1})
    data = mill.connect(cluster.server).read(items, follow=True)
    with data._pipeline.started(output_format="json") as job:
        job._events.await_submission()
        job._process._child.send_signal(signal.SIGSTOP)
        monkeypatch.setattr("millrace._program._STOP_SECONDS", 0)
    inbox.put(None)
    left = cluster.ask("list")["jobs"][0]["id"]
    cluster.ask("cancel", left)
    assert f"millrace cancel {left}" in capfd.readouterr().err


def test_a_note_in_the_log_of_a_stream_is_not_shown_again(capfd):
    from millrace._events import EventReader

    events = EventReader(quiet=True, trusted=True, advice="")
    note = {
        "kind": "k",
        "severity": "SEVERITY_NOTICE",
        "text": "a record is bad",
        "values": {},
        "remedies": [],
    }
    events._handle({"progress": {"id": "j", "state": "JOB_STATE_RUNNING", "follows": True, "notes": [note]}})
    events._handle({"note": note})
    events._handle({"program_output": {"text": "printed\na record is bad\nprinted\n"}})
    assert capfd.readouterr().err == "millrace: a record is bad\nprinted\nprinted\n"


def test_an_exception_before_the_first_item(place):
    with pytest.raises(ZeroDivisionError):
        list(place.follow({"v": 1 / v} for v in [0]))
    place.await_cancellation()


def test_a_stream_without_results(place):
    assert list(place.follow(iter([]))) == list(place.follow([{"v": 1}]).filter("v > 1")) == []
    with pytest.raises(ValueError, match="has no records"):
        place.follow(iter([])).take_batch()


def test_a_failed_job_stops_the_generator(place):
    items = ({"v": v} for v in itertools.count())
    with pytest.raises(mill.JobError, match="unknown"):
        list(place.follow(items).filter("unknown"))
    await_feeder_end()
    assert items.gi_frame is None


def test_dropping_the_results_stops_the_job_and_the_generator(place):
    items = ({"v": v} for v in itertools.count())
    cycle = [iter(place.follow(items))]
    cycle.append(cycle)
    assert next(cycle[0]) == {"v": 0}
    del cycle
    gc.collect()
    await_feeder_end()
    assert items.gi_frame is None
    place.await_cancellation()


@pytest.mark.parametrize("how", ["break", "exit", signal.SIGINT, signal.SIGKILL])
@pytest.mark.costly
def test_a_script_ends_while_its_generator_is_blocked(place, how):
    script = f"""
import signal, sys, millrace as mill
signal.signal(signal.SIGINT, signal.default_int_handler)
def items():
    yield {{"v": 1}}
    input()
data = {place.code}.read(items(), follow=True, name={place.name!r})
if {how == "exit"}:
    print(next(records := iter(data)))
    sys.exit()
for record in data:
    print(record, flush=True)
    if {how == "break"}:
        break
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], text=True, **pipes) as caller:
        assert caller.stdout.readline() == "{'v': 1}\n"
        if not isinstance(how, str):
            caller.send_signal(how)
        assert caller.wait() == (0 if isinstance(how, str) else -how)
    place.await_cancellation()


def test_a_killed_script_does_not_end_the_input(tmp_path):
    """The guard is killed first, so that its signal can't win a race with the end of the input."""
    script = """
import os, sys, millrace as mill
def items():
    yield {"v": 1}
    yield from sys.stdin
with mill.read(items(), follow=True)._pipeline.started(output_format="json") as job:
    job.output.readline()
    job._process._guard.kill()
    print(job._process._child.pid, os.fstat(job._process.feeder.caller_side.fileno()).st_ino, flush=True)
    os.kill(os.getpid(), 9)
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(
        [sys.executable, "-c", script], env={**os.environ, "TMPDIR": tmp_path}, **pipes
    ) as caller:
        pid, inode = map(int, caller.stdout.readline().split())
        caller.wait()
    try:
        assert any(path.stat().st_ino == inode for path in Path(f"/proc/{pid}/fd").iterdir())
    finally:
        os.kill(pid, signal.SIGKILL)


def test_a_job_that_does_not_read_stops_the_iterator():
    from millrace._feed import Feeder, Items

    pulled = itertools.count()
    feeder = Feeder(Items({"text": "x" * 1000} for _ in zip(range(100_000), pulled, strict=False)))
    with feeder.job_side.dup():
        feeder.start(lambda: None)
        until(lambda: feeder._changed._waiters and len(feeder._buffer) > 200_000)
        feeder.stop()
    await_feeder_end()
    assert next(pulled) < 10_000


def test_values_arrive_with_their_types(place):
    @dataclasses.dataclass
    class Point:
        x: int
        seen: datetime.date

    same = {
        "naive": datetime.datetime(2026, 3, 1, 8, 0, 1, 5),
        "aware": datetime.datetime(2026, 3, 1, 8, tzinfo=datetime.timezone(datetime.timedelta(hours=2))),
        "date": datetime.date(2026, 3, 1),
        "time": datetime.time(8, 30),
        "id": uuid.uuid4(),
        "nothing": None,
        "text": 'two\nlines with "ü"',
        "infinite": float("inf"),
        "nested": {"days": [datetime.date(2026, 3, 1), None], "flag": True},
    }
    converted = {
        "price": ("12345678901234567.89", Decimal("12345678901234567.89")),
        "point": (Point(1, same["date"]), {"x": 1, "seen": same["date"]}),
        "color": (enum.Enum("Color", {"RED": "red"}).RED, "red"),
        "path": (Path("a/b"), "a/b"),
        "set": ({1}, [1]),
        "vector": (np.array([0.5, 1.5], "f4"), [0.5, 1.5]),
        "number": (np.int32(7), 7),
        "numpy_time": (np.datetime64(at(0), "ns"), at(0)),
        "pandas_time": (pd.Timestamp(at(0)), at(0)),
        "missing": (pd.NaT, None),
    }
    item = {**same, **{name: given for name, (given, _) in converted.items()}}
    [record] = place.follow([item], types="price DECIMAL(38, 2)")
    assert record == {**same, **{name: want for name, (_, want) in converted.items()}}


def test_other_kinds_of_record():
    row, data = collections.namedtuple("Row", "v"), dataclasses.make_dataclass("Data", ["v"])
    items = [row(1), data(2), types.MappingProxyType({"v": 3})]
    assert list(mill.read(items, follow=True)) == [{"v": v} for v in (1, 2, 3)]


@pytest.mark.parametrize(
    ("item", "why"),
    [
        ({"price": Decimal("1.10")}, "type Decimal: convert it to str"),
        ({"delay": datetime.timedelta(1)}, "type timedelta"),
        ({"raw": [b"x"]}, "type bytes"),
        ({"v": "\ud800"}, "surrogates"),
        ({(1, 2): 3}, "keys must be"),
        ("a.json", "must be a dict; to follow files"),
        (5, "must be a dict"),
    ],
)
def test_items_that_are_refused(item, why):
    with pytest.raises(TypeError, match=f"can't send item 0 .*{why}"):
        list(mill.read(iter([item]), follow=True))


def test_only_a_collection_can_be_read_twice():
    records = [{"v": 1}]
    data = mill.read(records, follow=True)
    assert list(data) == list(data) == records

    data = mill.read(iter(records), follow=True)
    assert list(data) == records
    with pytest.raises(ValueError, match="list_iterator has already been consumed"):
        list(data.filter("v > 0"))

    generator = (record for record in records)
    assert list(mill.read(generator, follow=True)) == records
    with pytest.raises(ValueError, match="generator has already been consumed"):
        list(mill.read(generator, follow=True))


def test_refused_actions_consume_nothing(tmp_path):
    data = mill.read(iter([{"v": 1}]), follow=True)
    for use, why in [
        (data.schema, "no schema or plan"),
        (data.explain, "no schema or plan"),
        (lambda: data.write(tmp_path, key="k"), "key= can't resume"),
        (lambda: data.sql("FROM input", format="csv").take(1), "can't be read as csv"),
    ]:
        with pytest.raises(TypeError, match=why):
            use()
    assert repr(data).startswith("<Dataset read(<list_iterator>)")
    assert data.take(5) == [{"v": 1}]


def test_state_and_a_joined_table(place):
    def total(record, state):
        state["sum"] = state.get("sum", 0) + record["price"]
        return {"sum": state["sum"]}

    prices = pd.DataFrame({"k": ["a"], "price": [5]})
    orders = place.follow([{"k": "a", "price": 5}] * 2)
    assert list(orders.group_by("k").map_with_state(total)) == [{"sum": 5}, {"sum": 10}]
    assert list(place.follow([{"k": "a"}]).join(prices, "k")) == [{"k": "a", "price": 5}]
