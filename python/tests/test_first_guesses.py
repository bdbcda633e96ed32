"""Workloads as a user of Ray Data types them, and arrays in every verb."""

import io
import os
import pickle
import sys
import wave
from types import SimpleNamespace

import numpy as np
import pandas as pd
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


def test_memory_limits_the_copies_of_a_model():
    class Model:
        def __call__(self, batch):
            return {"pid": [os.getpid()]}

    limits = {"slots": 4, "max_memory": "1GiB"}
    rows = mill.range(160).map_batches(Model, batch_size=8, memory=5e8, **limits).take_all()
    assert len({row["pid"] for row in rows}) <= 2
    with pytest.raises(Exception, match="needs 2GiB"):
        list(mill.map(abs, [1], memory="2GiB", **limits))


def test_arguments_for_the_calls_of_a_class(cluster):
    class Scale:
        def __init__(self, base):
            self.base = base

        def __call__(self, row, factor):
            return {"id": self.base + row["id"] * factor}

    class Later:
        async def __call__(self, row, *, less):
            yield {"id": row["id"] - less}

    data = mill.connect(cluster.server).range(2)
    data = data.map(Scale, fn_constructor_args=[10], fn_args=[3], compute=mill.ActorPoolStrategy(size=1))
    assert "concurrency 1" in data.explain()
    assert data.map(Later, fn_kwargs={"less": 1}).to_pydict() == {"id": [9, 12]}


def test_repartition_to_one_gives_one_batch_and_one_file(tmp_path):
    data = mill.range(500).repartition(1).map(lambda r: r, columns="id BIGINT")
    assert data.map_batches(lambda b: {"n": [len(b["id"])]}).take_all() == [{"n": 500}]
    assert data.write_parquet(tmp_path).records_out == 500
    assert [len(pq.read_table(path)) for path in tmp_path.glob("*.parquet")] == [500]


def test_label_file_beside_images_is_skipped_and_readable_as_csv(tmp_path):
    Image.new("L", (4, 2)).save(tmp_path / "a.png")
    (labels := tmp_path / "labels.csv").write_text("n\n1\n")
    assert mill.read_images(tmp_path).count() == 1
    assert list(mill.read_csv(labels, include_paths=True)) == [{"n": 1, "path": str(labels)}]
    labels.write_text("filename,n\na.png,1\n")
    with pytest.raises(mill.JobError, match="without the columns filename"):
        list(mill.read_csv(labels, include_paths=True))


def test_metadata_of_pandas_gets_a_note_only_if_it_matters(tmp_path, capfd):
    plain = pd.DataFrame({"n": [1, 2], "text": "a", "day": pd.Timestamp(0)})
    for frame in (plain, plain.set_index("text"), plain[1:], plain.astype({"n": "Int64"})):
        frame.to_parquet(tmp_path / "a.parquet")
        mill.read(tmp_path / "a.parquet").take_all()
        assert ("not copied" in capfd.readouterr().err) == (frame is not plain)


def test_iter_torch_batches_rejects_null(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(as_tensor=lambda a, dtype, device: [*a, dtype]))
    batches = mill.read({"n": [1, 2]}).iter_torch_batches(batch_size=2, dtypes={"n": "half"})
    assert list(batches) == [{"n": [1, 2, "half"]}]
    with pytest.raises(TypeError, match="without NULL"):
        list(mill.read({"n": [1, None]}).iter_torch_batches())


def test_audio_samples_pass_through_steps_as_arrays(tmp_path):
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


@pytest.mark.parametrize("kind", [int, float])
def test_nan_checks_detect_null_in_numpy_batches(kind):
    def clean(batch):
        x = batch["x"]
        found = {"nan": np.isnan(x), "na": pd.isna(x), "ok": np.isfinite(x * 2), "zero": np.nan_to_num(x)}
        assert pickle.loads(pickle.dumps(x)).tolist() == [1, None]
        x[np.isnan(x)] = -1
        return {**found, "x": x}

    cleaned = mill.read({"x": [kind(1), None]}, batches=1).map_batches(clean, batch_size=2).to_pydict()
    found = [False, True]
    assert cleaned == {"nan": found, "na": found, "ok": found[::-1], "zero": [1, 0], "x": [1, -1]}


def test_filter_and_aggregate_accept_ray_data_syntax(tmp_path):
    data = mill.read({"item": ["item", "it's", 'a "b"'], "n": [1, 2, 4]})
    assert data.filter(expr="""item == "it's" or item == 'a "b"'""").sum("n") == 6
    assert data.filter(expr='item == "item"').count() == 1
    data.aggregate(mill.Count(), mill.Sum("n"), mill.Max("n", alias_name="top")).write(f"local://{tmp_path}")
    assert mill.read(f"local://{tmp_path}").take_all() == [{"count()": 3, "sum(n)": 7, "top": 4}]
