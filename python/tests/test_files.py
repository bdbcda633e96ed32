"""Whole files as the input and as the output of a Dataset."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import millrace as mill

FILES = {"a.JPG": b"\xff\xd8\xff", "cats/a.pdf": b"%PDF-1.4", "cats/{name} ä.wav": b""}


@pytest.fixture(autouse=True)
def media(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("in/cats").mkdir(parents=True)
    for name, content in FILES.items():
        Path("in", name).write_bytes(content)


def written(folder="out"):
    return {str(p.relative_to(folder)): p.read_bytes() for p in Path(folder).rglob("[!_]*") if p.is_file()}


@pytest.mark.parametrize("source", [["in"], ["./in/"], ["{}/in/**/*.*"], ["in/cats", "in/a.JPG"]])
def test_output_files_keep_their_relative_paths(source, tmp_path):
    mill.read([path.format(tmp_path) for path in source]).with_column("name", "1").write_files("out")
    assert written() == FILES


def test_a_function_changes_files_on_a_cluster(cluster):
    data = mill.connect(cluster.server).read("in", upload=True)
    data.map(lambda f: {"path": f["path"], "bytes": f["content"] * 2}).write_files(cluster.root / "twice")
    assert written(cluster.root / "twice") == {name: content * 2 for name, content in FILES.items()}


def test_columns_name_files_and_overwrite_replaces_them():
    mill.read("in/a.JPG").write_files("out", output_name="{size}/{dir}/{stem}.png")
    assert written() == {"3/a.png": FILES["a.JPG"]}
    mill.range(2).with_column("content", "'é'").write_files("out", output_name="{id}.txt", mode="overwrite")
    assert written() == {"0.txt": "é".encode(), "1.txt": "é".encode()}


def test_a_retry_adds_the_missing_files():
    data = (
        mill.read("in").map(lambda f: f if f["size"] or Path("fixed").stat() else None, retries=0).map(dict)
    )
    for bad in (1, 0):
        assert len(data.write_files("out", max_bad=1, key="copy", store="store").bad) == bad
        Path("fixed").touch()
    assert written() == FILES


def test_only_new_files_are_added():
    data = mill.read("in", incremental=True)
    data.write_files("out")
    Path("in/cats/large.png").write_bytes(large := bytes(17 << 20))  # more than a record of text may have
    assert [data.write_files("out").records_out for _ in range(2)] == [1, 0]
    assert written() == {**FILES, "cats/large.png": large}


@pytest.mark.parametrize(
    ("columns", "says"),
    [
        ({"path": ["b", "x/../../c"]}, "not below"),
        ({"path": ["b", "/c"]}, "not below"),
        ({"path": ["b", "s3://x/c"]}, "not below"),
        ({"path": ["b", "link/c"]}, "already holds link"),
        ({"path": ["b", "a.JPG"]}, "already holds a.JPG"),
        ({"path": ["b", "./b"]}, "two records"),
        ({"path": ["b", "b/c"]}, "two records"),
        ({"path": ["b", "_SUCCESS"]}, "reserves"),
        ({"path": ["b", None]}, "has no name"),
        ({"path": ["b", "c"], "content": [b"", None]}, "is NULL"),
        ({"path": ["b", "c"], "small": [b"", b""]}, "select one"),
        ({}, "no column path"),
    ],
)
@pytest.mark.costly
def test_a_refused_file_changes_nothing(columns, says, tmp_path):
    Path("in/link").symlink_to(tmp_path)
    with pytest.raises(mill.JobError, match=says):
        mill.read({"content": [b"1", b"2"], **columns}).write_files("in", mode="append", keep=0)
    assert written(".") == {f"in/{name}": content for name, content in FILES.items()}


def test_write_images_round_trips_pixels():
    pixels = np.arange(18, dtype="uint8").reshape(2, 3, 3)
    Image.fromarray(pixels).save("a.bmp")
    mill.read_images("*.bmp", include_paths=True).write_images("out", "image")
    np.testing.assert_array_equal(Image.open("out/a.png"), pixels)
    assert mill.read_images("out", size=(4, 5), mode="L").take_batch()["image"].shape == (1, 4, 5)
