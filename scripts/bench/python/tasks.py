"""The same work in each tool. A function WORK_TOOL returns a number, or writes Parquet files to `output`.

Each function has its own imports, so a run pays only for its tool.
"""

import os
import time

CORES = len(os.sched_getaffinity(0))
CONCURRENCY = 64
MODEL_BATCH = 64
IMAGE_SHAPE = 3, 224, 224


def ray_data():
    import ray

    ray.init(num_cpus=CORES, include_dashboard=False, log_to_driver=False)
    return ray.data


def square(n):
    return n * n


def squares_millrace(count, output):
    import millrace as mill

    return sum(mill.map(square, range(count)))


def squares_standard(count, output):
    from multiprocessing import Pool

    with Pool(CORES) as pool:
        return sum(pool.imap(square, range(count), chunksize=max(1, count // 200)))


def squares_daft(count, output):
    import daft

    call = daft.func(square, return_dtype=daft.DataType.int64())
    return sum(daft.range(count).select(call(daft.col("id"))).to_pydict()["id"])


def squares_ray(count, output):
    squares = ray_data().range(count).map(lambda row: {"id": square(row["id"])})
    return sum(int(batch["id"].sum()) for batch in squares.iter_batches(batch_size=None))


def slow(n):
    time.sleep(0.05)
    return n


def first_millrace(count, output):
    import millrace as mill

    return next(mill.map(slow, range(count)))


def first_standard(count, output):
    from multiprocessing import Pool

    with Pool(CORES) as pool:
        return next(pool.imap(slow, range(count)))


async def wait(n):
    import asyncio

    await asyncio.sleep(0.05)
    return n


def waits_millrace(count, output):
    import millrace as mill

    return sum(mill.map(wait, range(count), concurrency=CONCURRENCY))


async def wait_for_all(numbers):
    import asyncio

    slots = asyncio.Semaphore(CONCURRENCY)

    async def limited(n):
        async with slots:
            return await wait(n)

    return await asyncio.gather(*map(limited, numbers))


def waits_standard(count, output):
    import asyncio

    return sum(asyncio.run(wait_for_all(range(count))))


def waits_daft(count, output):
    import daft

    call = daft.func(wait, return_dtype=daft.DataType.int64(), max_concurrency=CONCURRENCY)
    return sum(daft.range(count).select(call(daft.col("id"))).to_pydict()["id"])


def waits_ray(count, output):
    import asyncio

    numbers = ray_data().range(count, override_num_blocks=1)
    results = numbers.map_batches(lambda b: {"id": asyncio.run(wait_for_all(b["id"]))}, batch_size=None)
    return sum(row["id"] for row in results.iter_rows())


def upper(batch):
    import pyarrow as pa
    import pyarrow.compute as pc

    return pa.table({"upper": pc.utf8_upper(batch["text"])})


def rows_millrace(source, output):
    import millrace as mill

    mill.read(source).map_batches(upper, format="arrow").write(output)


def upper_file(source, output):
    import pyarrow.parquet as pq

    pq.write_table(upper(pq.ParquetFile(source).read()), output)


def rows_standard(source, output):
    from multiprocessing import Pool

    os.mkdir(output)
    with Pool(CORES) as pool:
        pool.starmap(upper_file, [(f"{source}/{name}", output + name) for name in os.listdir(source)])


def rows_daft(source, output):
    import daft

    @daft.func.batch(return_dtype=daft.DataType.string())
    def call(texts):
        return upper({"text": texts.to_arrow()})["upper"]

    daft.read_parquet(source).select(call(daft.col("text")).alias("upper")).write_parquet(output)


def rows_ray(source, output):
    texts = ray_data().read_parquet(source)
    texts.map_batches(upper, batch_format="pyarrow", batch_size=None).write_parquet(output)


def products_millrace(source, output, columns=None):
    import millrace as mill

    def with_total(table):
        import pyarrow.compute as pc

        return table.append_column("total", pc.multiply(table["price"], table["count"]))

    mill.read(source).map_batches(with_total, format="arrow", columns=columns).write(output)


def products_daft(source, output):
    import daft
    import pyarrow.compute as pc

    @daft.func.batch(return_dtype=daft.DataType.float64())
    def total(price, count):
        return pc.multiply(price.to_arrow(), count.to_arrow())

    sales = daft.read_parquet(source)
    sales.with_column("total", total(sales["price"], sales["count"])).write_parquet(output)


def declared_millrace(source, output):
    products_millrace(source, output, "id BIGINT, price DOUBLE, count BIGINT, total DOUBLE")


declared_daft = products_daft


def records_millrace(source, output):
    import millrace as mill

    mill.read(source).map(lambda r: {"id": r["id"], "total": r["price"] * r["count"]}).write(output)


def records_daft(source, output):
    import daft

    total = daft.func(lambda price, count: price * count, return_dtype=daft.DataType.float64())
    sales = daft.read_parquet(source)
    sales.select("id", total(sales["price"], sales["count"]).alias("total")).write_parquet(output)


def decode(content):
    import io

    import numpy as np
    from PIL import Image

    pixels = np.asarray(Image.open(io.BytesIO(content)).resize(IMAGE_SHAPE[1:]), np.float32)
    return np.ascontiguousarray(pixels.transpose(2, 0, 1)) / 255


def normalize(image):
    return (image - 0.25) / 0.5


def score(images):
    return images.mean(axis=(2, 3)) @ [0.3, 0.6, 0.1]


def images_millrace(source, output, second_map=False):
    import millrace as mill

    files = mill.read(f"{source}/*.jpg", format="files")
    images = files.map(lambda r: {"path": r["path"], "image": decode(r["content"])})
    if second_map:
        images = images.map(lambda r: {"path": r["path"], "image": normalize(r["image"])})
    scores = images.map_batches(lambda b: {"path": b["path"], "total": score(b["image"])}, batch_size=16)
    scores.write(output)


def images_daft(source, output, second_map=False):
    import daft
    import numpy as np

    @daft.func.batch(return_dtype=daft.DataType.float64(), batch_size=16)
    def model(images):
        return score(np.stack(images.to_pylist()))

    tensor = daft.DataType.tensor(daft.DataType.float32(), IMAGE_SHAPE)
    images = daft.func(decode, return_dtype=tensor)(daft.col("path").download())
    if second_map:
        images = daft.func(normalize, return_dtype=tensor)(images)
    daft.from_glob_path(f"{source}/*.jpg").select("path", model(images).alias("total")).write_parquet(output)


def images2_millrace(source, output):
    images_millrace(source, output, second_map=True)


def images2_daft(source, output):
    images_daft(source, output, second_map=True)


def model_files():
    """Returns the paths of the tokenizer and the model. Only the first run asks the hub."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    model, names = "Xenova/all-MiniLM-L6-v2", ["tokenizer.json", "onnx/model.onnx"]
    return [try_to_load_from_cache(model, name) or hf_hub_download(model, name) for name in names]


class Embed:
    def __init__(self, files, threads):
        import onnxruntime
        from tokenizers import Tokenizer

        self.tokenizer = Tokenizer.from_file(files[0]).compile()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads
        self.session = onnxruntime.InferenceSession(files[1], options)

    def __call__(self, batch):
        import numpy as np
        import pyarrow as pa
        from tokenizers import Padding

        encoded = self.tokenizer.encode_batch(batch["text"].to_pylist(), padding=Padding())
        ids = np.array([text.ids for text in encoded], np.int64)
        mask = np.array([text.attention_mask for text in encoded], np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids}
        (tokens,) = self.session.run(None, inputs)
        vectors = tokens.mean(axis=1, where=mask[:, :, None] == 1)
        return pa.table({"vector": pa.FixedSizeListArray.from_arrays(vectors.ravel(), 384)})


def vectors_millrace(source, output):
    import millrace as mill

    texts = mill.read(source)
    texts.map_batches(Embed, args=[model_files(), 1], batch_size=MODEL_BATCH, format="arrow").write(output)


def vectors_standard(source, output):
    import pyarrow as pa
    import pyarrow.parquet as pq

    os.mkdir(output)
    vectors = map(Embed(model_files(), CORES), pq.read_table(source).to_batches(MODEL_BATCH))
    pq.write_table(pa.concat_tables(vectors), output + "all.parquet")


def vectors_daft(source, output):
    import daft

    vector = daft.DataType.fixed_size_list(daft.DataType.float32(), 384)

    @daft.cls
    class Model:
        def __init__(self, files):
            self.embed = Embed(files, CORES)

        @daft.method.batch(return_dtype=vector, batch_size=MODEL_BATCH)
        def vectors(self, texts):
            return self.embed({"text": texts})["vector"]

    column = Model(model_files()).vectors(daft.col("text")).alias("vector")
    daft.read_parquet(source).select(column).write_parquet(output)


def vectors_ray(source, output):
    data = ray_data()
    data.read_parquet(source).map_batches(
        Embed,
        fn_constructor_args=[model_files(), CORES],
        batch_size=MODEL_BATCH,
        batch_format="pyarrow",
        compute=data.ActorPoolStrategy(size=1),  # an actor on each core would leave none for reading
    ).write_parquet(output)
