"""Repeated incremental runs give what one run over all input would."""

import subprocess

import pytest

import millrace as mill
from millrace import _program


@pytest.fixture(params=["local", "cluster"])
def place(request, tmp_path):
    """Returns a client, and a folder for its input and output."""
    client, folder = mill, tmp_path
    if request.param == "cluster":
        cluster = request.getfixturevalue("cluster")
        client, folder = mill.connect(cluster.server), cluster.root / tmp_path.name
    (folder / "in").mkdir(parents=True)
    return client, folder


def numbers(folder):
    return sorted(record["n"] for record in mill.read(folder / "out"))


@pytest.mark.costly
def test_changed_code_applies_to_new_records(place):
    client, folder = place
    captured = bytes(600_000)  # it travels in a file with a random name

    def run(factor):
        data = client.read(folder / "in").map(lambda r: {"n": r["n"] * factor + captured[0]})
        data.write(folder / "out", incremental=True)

    (folder / "in/a.csv").write_text("n\n1\n")
    run(1)
    run(1)
    (folder / "in/a.csv").write_text("n\n1\n2\n")
    (folder / "in/b.csv").write_text("n\n3\n")
    run(10)
    assert numbers(folder) == [1, 20, 30]


def test_changed_query_or_file_requires_if_changed(place):
    client, folder = place
    data = client.read(folder / "in", incremental=True)
    (folder / "in/a.csv").write_text("n\n1\n")
    data.write(folder / "out")
    (folder / "in/a.csv").write_text("n\n20\n")
    with pytest.raises(mill.JobError):
        data.write(folder / "out")
    negated = data.sql("SELECT -n AS n FROM input")
    with pytest.raises(mill.JobError, match="if_changed='keep'"):
        negated.write(folder / "out")
    negated.write(folder / "out", if_changed=["keep", "add"])
    assert numbers(folder) == [-20, 1]


def test_a_corrected_file_replaces_its_rows(place):
    client, folder = place
    data = client.read(folder / "in", incremental=True)
    for name, text in [("a", "1"), ("b", "2")]:
        (folder / f"in/{name}.csv").write_text(f"n\n{text}\n")
        data.write(folder / "out")
    (folder / "in/b.csv").write_text("n\n30\n")
    with pytest.raises(mill.JobError, match=r"replace.? reads 1 file"):
        data.write(folder / "out")
    data.write(folder / "out", if_changed="replace")
    assert numbers(folder) == [1, 30]


def test_incremental_write_to_file_works_without_key(place):
    client, folder = place
    data = client.read(folder / "in", incremental=True)
    file = folder / "all.csv"
    for n in (1, 2):
        (folder / f"in/{n}.csv").write_text(f"n\n{n}\n")
        data.write(file)
    assert file.read_text() == "n\n1\n2\n"
    file.unlink()
    with pytest.raises(mill.JobError, match="was deleted"):
        data.write(file)
    data.write(file, mode="overwrite")
    assert file.read_text() == "n\n1\n2\n"


@pytest.mark.costly
def test_incremental_to_arrow_with_key_returns_each_record_once(place):
    client, folder = place
    data = client.read(folder / "in", incremental=True, key=folder.name)
    for n in (1, 2):
        (folder / f"in/{n}.csv").write_text(f"n\n{n}\n")
        assert data.count() == n and data.explain()
        assert data.to_arrow().to_pylist() == [{"n": n}]
    assert len(data.to_arrow()) == len(data.to_pandas()) == len(data.to_polars()) == 0


@pytest.mark.parametrize(
    "use",
    [
        lambda **options: mill.map(abs, [1], **options),
        lambda **options: mill.read({"n": [1]}, **options).to_arrow(),
        lambda **options: list(mill.read("a.csv", **options)),
        lambda **options: mill.read("a.csv", **options).__arrow_c_stream__(),
    ],
)
def test_incremental_rejects_uses_that_lose_or_duplicate_records(use):
    with pytest.raises(TypeError, match="incremental=True"):
        use(incremental=True, key="k")


@pytest.mark.costly
def test_the_command_line_retries_bad_records(place):
    client, folder = place
    mended = folder / "mended"

    def check(record):
        assert record["n"] != 2 or mended.exists()
        return record

    (folder / "in/a.csv").write_text("n\n1\n2\n")
    run = client.read(folder / "in").map(check).write(folder / "out", incremental=True, max_bad=1, retries=0)
    mended.touch()
    server = [] if client is mill else ["--server", client._target.options["server"]]
    subprocess.run([_program.find(), "retry", run.id, *server], check=True)
    assert numbers(folder) == [1, 2]
