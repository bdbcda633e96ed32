"""The steps of a chain run at the same time, each within its own limits."""

from __future__ import annotations

import asyncio
import io
import os
import time
import uuid
from collections import Counter
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
from PIL import Image

import millrace as mill


def log(path, text):
    with open(path, "a") as file:
        file.write(f"{text}\n")


def size_of(folder):
    """Returns the bytes in a folder whose files come and go."""
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            try:
                size += os.path.getsize(os.path.join(parent, name))
            except FileNotFoundError:
                continue
    return size


@pytest.mark.costly
def test_pictures_flow_through_a_model(tmp_path, monkeypatch):
    pictures, side, events, work = 5000, 128, tmp_path / "events", tmp_path / "work"
    for folder in (work, tmp_path / "photos"):
        folder.mkdir()
    for name in ("TMPDIR", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(work))
    for n in range(pictures):
        Image.new("RGB", (side, side), "gray" if n % 7 else "black").save(tmp_path / f"photos/{n:04}.jpg")

    def decode(record):
        log(events, "decode")
        pixels = np.asarray(Image.open(io.BytesIO(record["content"])), np.float32) / 255
        return {"n": int(Path(record["path"]).stem), "image": pixels}

    class Model:
        def __init__(self):
            log(events, "load")

        def __call__(self, batch):
            log(events, f"call {len(batch['n'])} {size_of(work)}")
            return {"n": batch["n"], "mean": batch["image"].mean(axis=(1, 2, 3))}

    async def ask(record):
        log(events, "ask")
        await asyncio.sleep(0)
        return f"picture {record['n']}"

    (
        mill.read(tmp_path / "photos/*.jpg")
        .map(decode, concurrency=8)
        .filter(lambda r: r["image"].mean() > 0.1)
        .map_batches(Model, batch_size=64, concurrency=1)
        .with_column("caption", ask, concurrency=100, rate="5000/s")
        .write(tmp_path / "out")
    )

    kept = [n for n in range(pictures) if n % 7]
    assert pq.read_table(tmp_path / "out")["caption"].to_pylist() == [f"picture {n}" for n in kept]
    lines = [line.split() for line in events.read_text().splitlines()]
    kinds, calls = [line[0] for line in lines], [line[1:] for line in lines if line[0] == "call"]
    assert Counter(kinds) == {"decode": pictures, "load": 1, "call": len(kept) // 64 + 1, "ask": len(kept)}
    assert {records for records, _ in calls[:-1]} == {"64"}
    assert kinds[: kinds.index("call")].count("decode") < pictures / 10
    # Two queues of 16 MiB for each of 8 slots, and the running batches, are less than half of the pictures.
    assert max(int(size) for _, size in calls) < pictures * side * side * 3 * 4 / 2


def test_rate_limit_counts_only_calls_of_its_step():
    def pair(record):
        return [record, record]

    one = mill.sql("FROM range(50)").filter(lambda record: record["range"] == 7)
    assert one.map(pair, rate="1/h").map(pair).count() == 4  # a second permit would take an hour


def test_a_model_loads_once_on_a_cluster(cluster):
    class Model:
        def __init__(self):
            self.name = uuid.uuid4().hex

        def __call__(self, batch):
            return {"model": [self.name], "records": [len(batch["range"])]}

    def slow(record):
        time.sleep(0.002)
        return record

    numbers = mill.connect(cluster.server).sql("FROM range(320)").map(slow)
    calls = list(numbers.map_batches(Model, batch_size=16, concurrency=1))
    assert calls == [{"model": calls[0]["model"], "records": 16}] * 20


@pytest.mark.parametrize("broken", ["before", "after"])
@pytest.mark.parametrize("columns", [None, "n BIGINT"])
@pytest.mark.costly
def test_retry_does_not_repeat_finished_calls(tmp_path, broken, columns):
    paid, fault = tmp_path / "paid", tmp_path / broken
    (tmp_path / "in.csv").write_text("n\n" + "".join(f"{n}\n" for n in range(200)))

    def check(record, name):
        assert record["n"] % 90 != 5 or not (tmp_path / name).exists()
        return record

    def pay(record):
        log(paid, record["n"])
        return record

    chain = mill.read(tmp_path / "in.csv").map(check, args=["before"]).map(pay, rate="10000/s")
    chain = chain.map(check, args=["after"], columns=columns)
    fault.touch()
    assert len(chain.write(tmp_path / "out", key=tmp_path.name, max_bad=3, retries=0).bad) == 3
    fault.unlink()
    assert not chain.write(tmp_path / "out", key=tmp_path.name, max_bad=3, retries=0).bad
    assert sorted(pq.read_table(tmp_path / "out")["n"].to_pylist()) == list(range(200))
    assert sorted(map(int, paid.read_text().split())) == list(range(200))


def test_a_failure_keeps_the_running_calls_of_earlier_steps(tmp_path):
    async def pay(record):
        log(tmp_path / "paid", record["range"])
        while record["range"] and not (tmp_path / "failed").exists():
            await asyncio.sleep(0.2)
        return record

    def fail_once(record):
        if not (tmp_path / "failed").exists():
            (tmp_path / "failed").touch()
            raise ValueError
        return record

    chain = mill.sql("FROM range(50)", key=tmp_path.name).map(pay).map(fail_once, retries=0)
    with pytest.raises(mill.JobError, match="ValueError"):
        chain.to_arrow()
    assert chain.to_arrow()["range"].to_pylist() == list(range(50))
    assert sorted(map(int, (tmp_path / "paid").read_text().split())) == list(range(50))


def test_a_limit_stops_all_steps(tmp_path):
    def first(record):
        log(tmp_path / "calls", "call")
        return record

    chain = mill.sql("FROM range(100000)").map(first, concurrency=2).map(dict, concurrency=1)
    assert chain.take(3) == [{"range": n} for n in range(3)]
    assert len((tmp_path / "calls").read_text().split()) < 1000


def test_limit_ignores_failures_of_later_records():
    inverted = mill.sql("FROM range(60)").map(lambda r: {"x": 12 // (4 - r["range"])}, retries=0)
    chain = inverted.map_batches(dict, batch_size=16)
    assert chain.take(4) == [{"x": x} for x in (3, 4, 6, 12)]
    with pytest.raises(mill.JobError, match="ZeroDivisionError"):
        chain.take(5)


def test_the_steps_share_a_percentage_of_bad_records():
    def check(record, rest):
        assert record["range"] % 20 != rest
        return record

    def chain(max_bad):
        return (
            mill.sql("FROM range(100)", retries=0, max_bad=max_bad).map(check, args=[1]).map(check, args=[2])
        )

    assert len(list(chain("10%"))) == 90
    # The coordinator or a worker may notice the excess first. Only the coordinator names the percentage.
    with pytest.raises(mill.JobError, match=r"but --max-bad allows (9%|no more|only . more)"):
        list(chain("9%"))


def test_a_step_without_input_gives_no_records(tmp_path):
    nothing = mill.sql("FROM range(9)").filter(lambda _: False).map(dict, concurrency=1, columns="range INT")
    assert list(nothing) == []
    assert nothing.count() == 0
    nothing.write(tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet").column_names == ["range"]
