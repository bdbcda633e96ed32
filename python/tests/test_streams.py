"""Datasets that never end: loops, bookmarks, functions without an output, and state for each key."""

import contextlib
import datetime
import json
import os
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import until

import millrace as mill

ROOT = Path(__file__).resolve().parents[2]


class Log:
    """A growing file of JSON lines."""

    def __init__(self, path):
        self.path = path

    def add(self, *records):
        with self.path.open("a") as file:
            file.write("".join(json.dumps(record) + "\n" for record in records))

    def records(self):
        text = self.path.read_text() if self.path.exists() else ""
        return [json.loads(line) for line in text.split("\n")[:-1]]

    def follow(self, **options):
        return mill.read(self.path, follow=True, **options)


@pytest.fixture
def log(tmp_path):
    made = Log(tmp_path / "in.json")
    made.add({"v": 1, "day": "2026-01-31"}, {"v": 2, "day": "2026-02-01"})
    return made


def appender(path):
    """Returns a function that stands for a service. It is nested, so it travels by value."""

    def append(record):
        with open(path, "a") as file:
            file.write(json.dumps(record["v"]) + "\n")

    return append


def test_a_loop_gets_the_values_of_a_file_and_then_new_ones(log):
    def convert(record):
        return {"v": record["v"], "day": record["day"], "raw": bytes([255, record["v"]])}

    def want(v, month, day):
        return {"v": v, "day": datetime.date(2026, month, day), "raw": bytes([255, v])}

    with contextlib.closing(iter(log.follow().filter("v > 1").map(convert))) as records:
        assert next(records) == want(2, 2, 1)
        log.add({"v": 3, "day": "2026-03-01"})
        assert next(records) == want(3, 3, 1)


def test_the_columns_of_a_function_may_change(log):
    data = log.follow().filter("v > 1").map(lambda r: {"a": 1} if r["v"] == 2 else {"a": 1.5, "b": "x"})
    with contextlib.closing(iter(data)) as records:
        assert next(records) == {"a": 1}
        log.add({"v": 3})
        assert next(records) == {"a": 1.5, "b": "x"}
    assert data.take_batch(2, batch_format="arrow").to_pydict() == {"a": [1, 1.5], "b": [None, "x"]}


def test_previewing_a_stream_does_not_advance_bookmark(log, capfd):
    data = log.follow(key="looked").map(lambda record: {"v": record["v"]})
    assert data.take(2) == [{"v": 1}, {"v": 2}]
    assert "key" not in capfd.readouterr().err
    for _ in range(2):
        assert next(iter(data)) == {"v": 1}
    assert "a loop ignores key=" in capfd.readouterr().err
    assert data.columns() == ["v"]


def test_short_stream_reports_bad_records(log, capfd):
    def check(record):
        if record["v"] == 1:
            raise mill.BadRecord("too small")
        return {"v": record["v"]}

    def is_told():  # a stream that stops too slowly is cancelled, and has no final counts
        assert log.follow(quiet=True).map(check).take(1) == [{"v": 2}]
        return "to the dead letters" in capfd.readouterr().err

    until(is_told)


def test_running_totals_note_is_printed_while_stream_runs(log, capfd):
    with contextlib.closing(iter(log.follow().filter("v = 1").group_by("v").count())) as totals:
        assert next(totals) == {"v": 1, "count()": 1}
        said = []
        until(lambda: said.append(capfd.readouterr().err) or "results='changes'" in "".join(said))


@pytest.mark.parametrize(
    ("verb", "use"),
    [
        *((name, lambda data, name=name: getattr(data, name)()) for name in ("count", "sum", "take_all")),
        *((name, lambda data, name=name: getattr(data, name)()) for name in ("to_pandas", "materialize")),
        *((name, lambda data, name=name: getattr(data, name)(1)) for name in ("limit", "split", "shuffle")),
        ("map", lambda data: mill.map(str, data)),
        ("from_items", mill.from_items),
        ("sort", lambda data: data.sort("v")),
        ("sample", lambda data: data.sample(size=1)),
        ("union", lambda data: data.union(data)),
        ("map_groups", lambda data: data.group_by("v").map_groups(len)),
        ("join", lambda data: data.join(data, "v")),
        ("join", lambda data: mill.range(1).join(data, "v")),
    ],
)
def test_stream_rejects_methods_that_need_complete_input(log, verb, use):
    with pytest.raises(TypeError, match=f"^{verb} .*follow=True never ends"):
        use(log.follow())


def test_stream_option_does_not_imply_follow(log):
    with pytest.raises(TypeError, match="latency= is for streams"):
        mill.read(log.path, latency=1).count()


def test_blocking_stream_prints_a_hint(log, tmp_path, capfd):
    with pytest.raises(mill.JobError):
        log.follow().filter("unknown").write(tmp_path / "out")
    assert "wait=False" in capfd.readouterr().err


def test_a_function_without_columns_writes_json_lines(log, tmp_path):
    seen, out = Log(tmp_path / "seen"), tmp_path / "out"
    append = appender(seen.path)
    data = log.follow().map(lambda r: append(r) or {f"k{r['v']}": 1})
    written: list[object] = []
    while len(written) < 2:  # a stop may come between a call and its commit
        seen.path.unlink(missing_ok=True)
        with data.write(out, wait=False) as running:
            until(lambda: 2 in seen.records() or running.wait(0))
        written = [record for path in sorted(out.glob("[!._]*.json*")) for record in Log(path).records()]
    assert written == [{"k1": 1}, {"k2": 1}]


def test_errors_name_options(log, tmp_path):
    data = log.follow().map(lambda record: record)
    for use in (lambda: data.write_parquet(tmp_path / "out"), lambda: data.filter("v > 1").take(1)):
        with pytest.raises(mill.JobError, match="as in columns='id BIGINT") as caught:
            use()
        assert "--" not in str(caught.value)
    with pytest.raises(TypeError, match=r"use write_json\('out/'\)"):
        data.write("out.jsonl")
    with pytest.raises(mill.JobError, match="failed: late= can only be used with a time window"):
        log.follow(late=5).take(1)


def test_a_named_size_and_interval_reach_the_engine(log):
    log.add({"v": 3})
    data = log.follow(batch_records=3, delay=datetime.timedelta(minutes=30))
    assert data.map_batches(lambda batch: {"n": [len(batch["v"])]}).filter(lambda r: r["n"]).take(1) == [
        {"n": 3}
    ]


def test_a_topic_is_an_input():
    with pytest.raises(mill.JobError, match="only the user before @"):
        mill.read("kafka://ada:secret@127.0.0.1:1/t").map(dict).take(1)


def test_job_key_is_not_used_as_kafka_message_key(log, capfd):
    with pytest.raises(mill.JobError, match="only the user before @"):
        log.follow().write("kafka://ada:secret@127.0.0.1:1/t", key="v")
    assert "?key=v" in capfd.readouterr().err


def write_all(log, data, **options):
    """Writes a stream until each record of the log has a result, and returns the results.

    The stream's function must add each record to the file `seen`. A stop may come between a call and its
    commit, so this may take several runs.
    """
    seen, out = Log(log.path.with_name("seen")), log.path.with_name("out")
    while True:
        seen.path.unlink(missing_ok=True)
        with data.write(out, wait=False, **options) as running:
            until(lambda: log.records()[-1]["v"] in seen.records() or running.wait(0))
        written = [record["v"] for record in mill.read(out)] if any(out.glob("*.parquet")) else []
        if len(written) >= len(log.records()):
            return written


def test_write_resumes_with_edited_code_but_not_with_changed_query(log, tmp_path):
    append = appender(tmp_path / "seen")

    def times(factor):
        return log.follow().map(lambda r: append(r) or {"v": factor * r["v"]}, columns="v BIGINT")

    assert write_all(log, times(10)) == [10, 20]
    log.add({"v": 3})
    assert write_all(log, times(100)) == [10, 20, 300]
    with pytest.raises(mill.JobError, match="if_changed='keep'"):
        times(100).filter("v > 0").write(tmp_path / "out", wait=False).wait(300)


def test_a_dropped_stream_runs_until_the_script_ends(log, tmp_path):
    script = f"""
import gc, os, sys, millrace as mill
def touch(record):
    print(os.getppid(), file=open({str(tmp_path / "pid")!r} + str(record["v"]), "w"), flush=True)
mill.read({str(log.path)!r}, follow=True).for_each(touch, wait=False)
gc.collect()
sys.stdin.read()
"""
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], text=True, **pipes) as caller:
        pid = Log(tmp_path / "pid2")
        until(pid.records)
        _, said = caller.communicate()
    assert "each start reads everything again" in said
    assert "key=" in said and "failed" not in said
    assert "ends with the script" in said
    with pytest.raises(ProcessLookupError):
        os.kill(pid.records()[0], 0)


def test_for_each_runs_every_kind_of_function_to_its_end(log, tmp_path, capfd):
    seen = Log(tmp_path / "seen")
    append = appender(seen.path)

    def generator(record):
        yield append(record)

    class Waiting:
        async def __call__(self, record):
            append(record)

    for function in (generator, Waiting):
        mill.read(log.path).for_each(function)
    assert "drops the results" not in capfd.readouterr().err
    mill.read(log.path).for_each(lambda record: append(record) or object())
    assert "drops the results" in capfd.readouterr().err
    assert sorted(seen.records()) == [1, 1, 1, 2, 2, 2]


def test_for_each_batch_gets_no_empty_batch(log, tmp_path):
    sizes = Log(tmp_path / "sizes")
    append = appender(sizes.path)
    for condition in ("v > 2", "v = 2"):
        mill.read(log.path).filter(condition).for_each_batch(
            lambda rows: append({"v": [r["v"] for r in rows]})
        )
    assert sizes.records() == [[2]]


def test_a_loop_on_a_cluster(cluster):
    log = Log(cluster.root / "loop.json")
    log.add({"v": 1})
    data = mill.connect(cluster.server).read(log.path, follow=True).map(lambda r: {f"k{r['v']}": b"\xff"})
    with contextlib.closing(iter(data)) as records:
        assert next(records) == {"k1": b"\xff"}
        log.add({"v": 2})
        assert next(records) == {"k2": b"\xff"}


def test_for_each_on_a_cluster(cluster, capfd):
    log = Log(cluster.root / "for-each.json")
    log.add({"v": 7})
    data = mill.connect(cluster.server).read(log.path, follow=True)
    said = []
    with data.for_each(lambda r: print("got", r["v"], file=sys.stderr), key="each", wait=False) as running:
        until(lambda: said.append(capfd.readouterr().err) or "got 7" in "".join(said) or running.wait(0))
    assert "bookmark" not in "".join(said)
    assert "may repeat its last 40 s" in capfd.readouterr().err


@pytest.mark.costly
def test_the_bulk_insert_example(tmp_path):
    script = ROOT / "examples/python/bulk_insert.py"
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    want = {(r["ts"], r["service"]) for r in Log(ROOT / "examples/alert/requests.jsonl").records()}

    def count():
        with (
            contextlib.suppress(sqlite3.Error),
            contextlib.closing(sqlite3.connect(tmp_path / "requests.db")) as db,
        ):
            return db.execute("SELECT count(*) FROM requests").fetchone()[0]

    with subprocess.Popen([sys.executable, script], cwd=tmp_path) as caller:
        try:
            until(lambda: count() == len(want) or caller.poll() is not None)
        finally:
            caller.send_signal(signal.SIGTERM)
    assert count() == len(want)


def test_the_engine_checks_a_function_with_state_behind_its_wrapper():
    def rebinds(record, state, start):
        state = state or {"total": start}

    class Swapped:
        def __call__(self, state, record): ...

    class Rebinds:
        func = len  # as in a partial

        def __call__(self, record, state):
            state = state or {"total": 0}

    for function, args, why in [
        (rebinds, [0], "assigns to state"),
        (Rebinds(), [], "assigns to state"),
        (Swapped, [], "first parameter"),
    ]:
        with pytest.raises(mill.JobError, match=why):
            mill.range(1).group_by("id").map_with_state(function, args=args).take_all()


def test_map_with_state_refuses_calls_that_overlap():
    async def waits(record, state): ...

    groups = mill.range(1).group_by("id")
    for function, options, why in [
        (waits, {}, "async"),
        (max, {"threads": True}, "threads="),
        (max, {"batch_size": 2}, "batch_size="),
        (max, {"concurrency": 2}, "concurrency="),
    ]:
        with pytest.raises(TypeError, match=why):
            groups.map_with_state(function, **options)


def test_map_with_state_on_finite_input():
    def total(record, state, factor):
        if record is None:
            return {"k": state["k"], "sum": None}
        state.update(k=record["k"], sum=state.get("sum", 0) + factor * record["v"])
        return dict(state)

    records = [{"k": v % 3, "v": v} for v in range(30)]
    groups = mill.from_items(records).map(lambda record: record, columns="k BIGINT, v BIGINT").group_by("k")
    got = groups.map_with_state(total, args=[2], ttl=datetime.timedelta(hours=1)).take_all()
    assert got[:30] == [{"k": v % 3, "sum": 2 * sum(range(v % 3, v + 1, 3))} for v in range(30)]
    assert sorted((record["k"], record["sum"]) for record in got[30:]) == [(0, None), (1, None), (2, None)]


@pytest.mark.costly
def test_map_with_state_in_a_stream_keeps_the_state_after_an_edit(log, tmp_path):
    append = appender(tmp_path / "seen")

    def counted(step):
        def count(record, state):
            append(record)
            state["n"] = state.get("n", 0) + step
            return {"v": state["n"]}

        groups = log.follow().with_column("all", "true").group_by("all")
        return groups.map_with_state(count, ttl="1h", columns="v BIGINT")

    assert log.follow().group_by("v").map_with_state(lambda r, state: {"new": not state}).take(1) == [
        {"new": True}
    ]
    assert write_all(log, counted(1)) == [1, 2]
    log.add({"v": 3})
    assert write_all(log, counted(100)) == [1, 2, 102]
