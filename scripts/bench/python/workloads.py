"""The Python programs of the benchmark group "cpu": `workloads.py FUNCTION [ARGUMENT…]`.

Each function prints an answer that its alternative must match. It imports its own libraries, because the
time to import them is part of the comparison.
"""

import dataclasses
import sys
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

PROCESSES = 2


@dataclasses.dataclass
class Point:
    id: int
    v: float


def double_dict(item: dict[str, Any]) -> dict[str, Any]:
    return {**item, "v": item["v"] * 2}


def double_point(point: Point) -> Point:
    return Point(point.id, point.v * 2)


def double_array(array: Any) -> Any:
    return array * 2


def random_arrays(count: int, length: int) -> list[Any]:
    import numpy as np

    generator = np.random.default_rng(1)
    return [generator.random(length) for _ in range(count)]


class ItemKind(NamedTuple):
    make_items: Callable[[int], list[Any]]
    function: Callable[[Any], Any]
    to_number: Callable[[Any], float]


ITEM_KINDS = {
    "dicts": ItemKind(
        lambda count: [{"id": i, "v": i * 0.5, "name": f"user{i}"} for i in range(count)],
        double_dict,
        lambda item: item["v"],
    ),
    "dataclasses": ItemKind(
        lambda count: [Point(i, i * 0.5) for i in range(count)], double_point, lambda point: point.v
    ),
    "arrays": ItemKind(lambda count: random_arrays(count, 16), double_array, lambda array: array[-1]),
    "megabytes": ItemKind(lambda count: random_arrays(count, 1 << 17), double_array, lambda a: a.sum()),
}


def print_mapped(mapper: Callable[[Any, Any], Iterable[Any]], count: str, kind: str) -> None:
    """Prints the number of results, and a sum that depends on their order."""
    make_items, function, to_number = ITEM_KINDS[kind]
    results = list(mapper(function, make_items(int(count))))
    print(len(results), sum(i * to_number(result) for i, result in enumerate(results, 1)), sep=",")


def map_locally(count: str, kind: str) -> None:
    import millrace as mill

    print_mapped(lambda function, items: mill.map(function, items, slots=PROCESSES), count, kind)


def map_on_cluster(count: str, kind: str) -> None:
    import millrace as mill

    print_mapped(mill.connect().map, count, kind)


def map_in_pool(count: str, kind: str) -> None:
    import multiprocessing

    with multiprocessing.Pool(PROCESSES) as pool:
        print_mapped(pool.map, count, kind)
        pool.close()
        pool.join()


def groups_in_millrace(folder: str) -> None:
    import millrace as mill

    groups = mill.read(f"{folder}/table.parquet", slots=PROCESSES).groupby("u")
    maxima = groups.map_groups(lambda group: {"m": [group["v"].max()]})
    [totals] = maxima.sql("SELECT count(*) AS n, sum(m) AS total FROM input")
    print(totals["n"], totals["total"], sep=",")


def groups_in_pandas(folder: str) -> None:
    import pandas as pd

    groups = pd.read_parquet(f"{folder}/table.parquet").groupby("u")
    maxima = groups.apply(lambda group: group["v"].max())
    print(len(maxima), maxima.sum(), sep=",")


def column_in_millrace(folder: str, output: str) -> None:
    import millrace as mill

    rows = mill.read(f"{folder}/table.parquet", slots=PROCESSES)
    rows.with_column("x", lambda v: v * 2, inputs="v").write(output)


def column_in_polars(folder: str, output: str) -> None:
    import warnings

    import polars as pl

    warnings.simplefilter("ignore")  # Polars recommends an expression instead of the function
    doubled = pl.col("v").map_elements(lambda v: v * 2, return_dtype=pl.Float64)
    pl.read_parquet(f"{folder}/table.parquet").with_columns(x=doubled).write_parquet(
        output, compression="snappy"
    )


def embed(ids: Any) -> Any:
    import numpy as np

    return ids[:, None].astype("f4") + np.arange(384, dtype="f4")


def vectors_in_millrace(folder: str, output: str) -> None:
    import millrace as mill

    ids = mill.read(f"{folder}/table.parquet", slots=PROCESSES).select("id")
    ids.map_batches(lambda batch: {"id": batch["id"], "x": embed(batch["id"])}).write(output)


def vectors_in_pyarrow(folder: str, output: str) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    schema = pa.schema({"id": pa.int64(), "x": pa.list_(pa.float32(), 384)})
    with pq.ParquetWriter(output, schema) as writer:
        for batch in pq.ParquetFile(f"{folder}/table.parquet").iter_batches(8192, columns=["id"]):
            vectors = pa.FixedSizeListArray.from_arrays(embed(batch["id"].to_numpy()).ravel(), 384)
            writer.write_batch(pa.record_batch([batch["id"], vectors], schema=schema))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
