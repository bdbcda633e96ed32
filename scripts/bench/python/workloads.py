"""The Python programs of the benchmark group "cpu": `workloads.py FUNCTION COUNT [ARGUMENT…]`.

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


def print_mapped(mapper: Callable[[Any, Any], Iterable[Any]], count: int, kind: str) -> None:
    """Prints the number of results, and a sum that depends on their order."""
    make_items, function, to_number = ITEM_KINDS[kind]
    results = list(mapper(function, make_items(count)))
    print(len(results), sum(i * to_number(result) for i, result in enumerate(results, 1)), sep=",")


def map_locally(count: int, kind: str) -> None:
    import millrace as mill

    print_mapped(lambda function, items: mill.map(function, items, slots=PROCESSES), count, kind)


def map_on_cluster(count: int, kind: str) -> None:
    import millrace as mill

    print_mapped(mill.connect().map, count, kind)


def map_in_pool(count: int, kind: str) -> None:
    import multiprocessing

    with multiprocessing.Pool(PROCESSES) as pool:
        print_mapped(pool.map, count, kind)
        pool.close()
        pool.join()


if __name__ == "__main__":
    globals()[sys.argv[1]](int(sys.argv[2]), *sys.argv[3:])
