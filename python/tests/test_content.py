"""A file's content is read at its first access."""

import asyncio
import copy
import os
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

import millrace as mill

CONTENTS = [bytes([n]) * n**4 for n in range(24)]


def write_files(folder):
    folder.mkdir(exist_ok=True)
    for n, content in enumerate(CONTENTS):
        (folder / f"{n:02}.bin").write_bytes(content)
    return folder


@pytest.fixture
def files(tmp_path):
    return mill.read(write_files(tmp_path), format="files", slots=1)


@pytest.fixture
def with_video(files, tmp_path):
    """Adds a file that is too large for a record."""
    with (tmp_path / "video.mp4").open("wb") as video:
        video.truncate(300 << 20)
    return files


def column(data, name):
    return [record[name] for record in data]


def test_content_is_read_by_every_dict_accessor(files):
    def access(r):
        ways = [
            lambda: r["content"],
            lambda: r["bytes"],
            lambda: r.get("bytes"),
            lambda: r.pop("bytes"),
            lambda: r.setdefault("content"),
            lambda: r.popitem()[1],
            lambda: [*r.values()][2],
            lambda: [*r.items()][2][1],
            lambda: {**r}["content"],
            lambda: dict(r)["content"],
            lambda: (r | {})["content"],
            lambda: ({} | r)["content"],
            lambda: (lambda content, **_: content)(**r),
            lambda: r.copy()["bytes"],
            lambda: r == r.copy() and dict.get(r, "content"),
            lambda: copy.deepcopy(r)["content"],
            lambda: pickle.loads(pickle.dumps(r))["content"],
            lambda: ThreadPoolExecutor().submit(r.get, "content").result(),
        ]
        n = int(r["path"][-6:-4])
        return {"content": ways[n]()} if n < len(ways) else r

    assert column(files.map(access).map(lambda r: {"b": r["bytes"]}), "b") == CONTENTS


def test_unused_content_stays_unread(with_video):
    def drop(r):
        del r["bytes"]
        return r

    sizes = [*map(len, CONTENTS), 300 << 20]
    assert column(with_video.map(drop), "size") == sizes
    assert column(with_video.map_batches(drop, batch_size=7), "size") == sizes


@pytest.mark.costly
def test_filter_and_with_column_leave_content_unread(with_video):
    data = with_video.filter(lambda r: r["path"]).with_column("n", lambda size: size or None, inputs=["size"])
    assert column(data.map(lambda r: {"n": r["n"]}), "n")[-1] == 300 << 20
    small = data.filter(lambda r: r["path"].endswith(".bin"))
    assert column(small, "content") == column(small.map_batches(lambda b: b), "content") == CONTENTS
    assert column(small.with_column("b", bytes, inputs=["bytes"]), "b") == CONTENTS
    assert set(column(data.with_column("content", lambda _: b"new"), "content")) == {b"new"}


def test_large_file_is_a_bad_record_once_it_is_used(with_video):
    data = with_video.map_batches(lambda b: {"b": b["bytes"]}, batch_size=7, max_bad=1)
    assert column(data, "b") == CONTENTS
    assert "video.mp4 has 314572800 bytes" in data.bad[0].error


def test_failed_batch_has_its_file(files):
    sizes = (len(CONTENTS[2]), len(CONTENTS[20]))  # only the first fits into the report
    data = files.map_batches(lambda b: {"n": [1 / (n not in sizes) for n in b["size"]]}, max_bad=2, retries=0)
    data.count()
    assert sorted(bad.input["bytes"][0] for bad in data.bad) == [CONTENTS[2], CONTENTS[20]]


def test_content_is_readable_in_async_and_threaded_calls(files):
    async def later(r):
        await asyncio.sleep(0)
        return r

    assert column(files.map(later), "content") == CONTENTS
    assert column(files.map(lambda r: r, threads=True, concurrency=8), "content") == CONTENTS


def test_deleted_file_fails_job_even_if_function_catches_error(files):
    def careless(r):
        os.remove(r["path"])
        try:
            return {"n": len(r["content"])}
        except Exception:
            return None

    with pytest.raises(mill.JobError, match=r"\d\d\.bin"):
        list(files.map(careless))


def test_content_access_after_the_call_is_rejected(files):
    kept = []

    def previous(r):
        kept.append(r)
        return kept[-2:-1]

    with pytest.raises(mill.JobError, match="only in its own call"):
        list(files.map(previous, retries=0))


def test_content_is_readable_on_sandboxed_worker(cluster):
    data = mill.connect(cluster.server).read(write_files(cluster.root / "contents"), format="files")
    assert column(data.map(lambda r: r), "content") == CONTENTS
    data = data.with_column("n", lambda b: b[0], inputs=["bytes"], max_bad=1, retries=0)
    assert column(data, "n") == list(range(1, len(CONTENTS)))
    assert data.bad[0].input["bytes"] == b""
    with pytest.raises(IndexError):
        data.bad[0].replay()
