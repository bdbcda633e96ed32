"""Workloads as a user of Ray Data types them, and arrays in every verb."""

import io
import wave

import numpy as np
import pyarrow.parquet as pq
import pytest
from PIL import Image
from pydantic import BaseModel

import millrace as mill

TEXTS = ["the mill", "a race", "", "the wheel turns"]


def test_crawl_to_vectors():
    class Embed:
        def __init__(self, width):
            self.width = width

        def __call__(self, batch):
            return {"vector": np.array([[len(text)] * self.width for text in batch["text"]], "float32")}

    pages = mill.from_items([{"text": text} for text in TEXTS]).filter(lambda r: r["text"])
    vectors = pages.map_batches(
        Embed, batch_size=2, fn_constructor_args=(2,), concurrency=(1, 2), num_cpus=0.5
    )
    assert vectors.take_batch()["vector"].tolist() == [[8, 8], [6, 6], [15, 15]]


def test_sound(tmp_path):
    with wave.open(str(tmp_path / "a.wav"), "wb") as file:
        file.setparams((1, 2, 8000, 0, "NONE", ""))
        file.writeframes(np.arange(6, dtype="<i2").tobytes())

    def decode(row):
        with wave.open(io.BytesIO(row["bytes"])) as file:
            return {"x": np.frombuffer(file.readframes(6), "<i2")}

    data = mill.read(tmp_path / "*.wav").map(decode).map(lambda r: {"x": r["x"][::2] * 2})
    data = data.map_batches(lambda b: {"y": b["x"].sum(axis=1)}, batch_size=8).add_column(
        "z", lambda df: -df.y
    )
    assert data.take_all() == [{"y": 12, "z": -12}]


def test_training_loop():
    batches = [batch["id"].tolist() for batch in mill.range(40).shuffle().iter_batches(batch_size=20)]
    assert batches[0] + batches[1] != sorted(batches[0] + batches[1]) == list(range(40))


def test_a_model_for_each_group():
    def fit(group):
        return group[["store"]][:1].assign(n=len(group), slope=round(np.polyfit(group.id, group.y, 1)[0]))

    sales = mill.range(300).with_columns({"store": "id % 3", "y": "id % 3 * id"})
    fits = sales.groupby("store").map_groups(fit, batch_format="pandas", concurrency=1).sort("store")
    assert fits.take_all() == [{"store": n, "n": 100, "slope": n} for n in range(3)]


def test_pictures_to_structured_captions(tmp_path):
    class Caption(BaseModel):
        text: str

    async def ask(row):
        return Caption(text=f"grey {row['level']}")

    for level in (0, 100, 200):
        Image.new("L", (4, 2), level).save(tmp_path / f"{level}.png")
    (
        mill.read(tmp_path / "*.png")
        .map(lambda r: {"image": np.asarray(Image.open(io.BytesIO(r["bytes"])))}, concurrency=2)
        .filter(lambda r: r["image"].mean() > 0.1)
        .map_batches(lambda b: {"level": b["image"].max(axis=(1, 2))}, batch_size=64, concurrency=1)
        .with_column("caption", ask, concurrency=100, rate="50/s")
        .write(tmp_path / "out")
    )
    assert pq.read_table(tmp_path / "out")["caption"].to_pylist() == [
        {"text": "grey 100"},
        {"text": "grey 200"},
    ]


@pytest.mark.parametrize("read", [mill.read, mill.read_binary_files])
def test_documents_to_chunks(read, tmp_path):
    (tmp_path / "a.pdf").write_text("%PDF-1.4 two words")
    chunks = read(tmp_path / "*.pdf").flat_map(lambda r: [{"chunk": word} for word in r["bytes"].split()[1:]])
    assert chunks.take_all() == [{"chunk": b"two"}, {"chunk": b"words"}]


@pytest.mark.parametrize("heights", [[2, 2, 2], [1, 2, 3]])
def test_every_verb_keeps_an_array(heights):
    arrays = [np.arange(height * 3, dtype="float32").reshape(-1, 3) + n for n, height in enumerate(heights)]
    data = mill.from_items({"id": n, "a": array, "tags": [n]} for n, array in enumerate(arrays))
    other = data.materialize()
    data = (
        data.filter("id >= 0")
        .with_column("x", "1")
        .explode("tags")
        .drop_columns("x")
        .union(other.select("id", "a"))
    )
    data = data.select("id", "a").distinct().rename_columns({"a": "b"}).join(other, "id").distinct("id")
    data = data.shuffle(1).sample(1, seed=1).shard(1, 0).filter(len).with_column("n", len)
    data = data.groupby("id").map_groups(lambda group: group, concurrency=1).sort("id").limit(3)
    for record, array in zip(data, arrays, strict=True):
        for column in "ab":
            np.testing.assert_array_equal(record[column], array, strict=True)
