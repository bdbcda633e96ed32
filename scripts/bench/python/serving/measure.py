"""The Python client of the benchmark "serving", which scripts/bench/cluster_serving.go runs.

Every request squares one number, and every answer is checked. The figures are printed as one JSON object.
"""

import argparse
import asyncio
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

RATE_SECONDS = 3.0  # each duration is multiplied by --size
TRIAL_SECONDS = 0.7
LATENCY_SECONDS = 1.0
WARM_UP_SHARE = 0.3
MILLRACE_CALLERS = 256


class ServeSetting(NamedTuple):
    """What Ray Serve's rate depends on. The first round tries `SERVE_SETTINGS`, and keeps the fastest."""

    callers: int
    max_batch_size: int
    batch_wait_seconds: float
    uses_actor_calls: bool  # instead of Serve's own gRPC transport


SERVE_SETTINGS = [
    ServeSetting(callers, callers // 2, wait, uses_actor_calls)
    for callers, wait, uses_actor_calls in itertools.product((32, 256), (0.0, 0.002, 0.01), (False, True))
]


def check(n: int, answer: object) -> None:
    if answer != n * n:
        raise ValueError(f"the square of {n} came back as {answer!r}")


def measure_latency(square: Callable[[int], object], seconds: float) -> float:
    """Returns the median milliseconds of requests that run one at a time."""
    for duration in WARM_UP_SHARE * seconds, seconds:
        square(0)  # the first request may take longer than the whole warm-up
        latencies: list[float] = []
        end = time.perf_counter() + duration
        while (began := time.perf_counter()) < end or not latencies:
            answer = square(n := len(latencies))
            latencies.append(time.perf_counter() - began)
            check(n, answer)
    return 1000 * statistics.median(latencies)


async def measure_rate(square: Callable[[int], Awaitable[object]], callers: int, seconds: float) -> float:
    """Returns the requests per second of tasks that each wait for an answer before their next request."""
    numbers = itertools.count()

    async def call_until(end: float) -> int:
        count = 0
        while not count or time.perf_counter() < end:
            n = next(numbers)
            check(n, await square(n))
            count += 1
        return count

    for duration in WARM_UP_SHARE * seconds, seconds:
        began = time.perf_counter()
        counts = await asyncio.gather(*(call_until(began + duration) for _ in range(callers)))
    return sum(counts) / (time.perf_counter() - began)


def measure_millrace(server: str, size: float, with_rate: bool) -> dict[str, Any]:
    import millrace

    cluster = millrace.connect(server)

    async def square(n: int) -> object:
        return (await cluster.aio.call("python-square", [n]))[0]

    def square_blocking(n: int) -> object:
        return cluster.call("python-square", [n])[0]

    figures = {"median_ms": measure_latency(square_blocking, size * LATENCY_SECONDS)}
    if with_rate:
        figures["rate"] = asyncio.run(measure_rate(square, MILLRACE_CALLERS, size * RATE_SECONDS))
    return figures


def measure_ray(size: float, setting: ServeSetting | None, home: Path) -> dict[str, Any]:
    # Even without usage statistics, Ray probes the clouds' metadata addresses unless it finds this file.
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    os.environ.update(
        HOME=str(home),
        RAY_USAGE_STATS_ENABLED="0",
        RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",  # on Linux too, this keeps Ray on loopback
        RAY_SERVE_THROUGHPUT_OPTIMIZED="1",
        RAY_SERVE_ENABLE_DIRECT_INGRESS="0",  # the client uses a handle, which is faster than HTTP
        RAY_task_events_report_interval_ms="0",
    )
    import ray

    ray.init(
        address="local",
        include_dashboard=False,
        log_to_driver=False,
        logging_level="error",
        object_store_memory=100_000_000,
        resources={"TPU": 0},  # otherwise Ray asks the metadata address about a TPU, if it finds a device
        _temp_dir=str(home),
    )
    try:
        # Measure tasks first, while Serve's processes don't compete with them.
        task = ray.remote(lambda n: n * n)
        median_ms = measure_latency(lambda n: ray.get(task.remote(n)), size * LATENCY_SECONDS)
        return {"median_ms": median_ms, **asyncio.run(measure_serve(deploy_on_serve(), size, setting))}
    finally:
        ray.shutdown()


def deploy_on_serve() -> Any:
    """Returns the handle of a deployment with one replica, as Millrace's function has one process."""
    from ray import serve

    class Squares:
        async def square_all(self, numbers: list[int]) -> list[int]:
            return [n * n for n in numbers]

        __call__: Any = serve.batch(square_all)

        async def tune(self, max_batch_size: int, batch_wait_seconds: float) -> None:
            self.__call__.set_max_batch_size(max_batch_size)
            self.__call__.set_batch_wait_timeout_s(batch_wait_seconds)

    quiet = {"enable_access_log": False, "log_level": "ERROR"}
    serve.start(proxy_location="Disabled", logging_config=quiet)
    deployment = serve.deployment(max_ongoing_requests=1024, logging_config=quiet)(Squares)
    return serve.run(deployment.bind(), route_prefix=None)


async def measure_serve(handle: Any, size: float, setting: ServeSetting | None) -> dict[str, Any]:
    async def measure(setting: ServeSetting, seconds: float) -> float:
        await handle.tune.remote(setting.max_batch_size, setting.batch_wait_seconds)
        square = handle.options(_by_reference=setting.uses_actor_calls).remote
        rate = await measure_rate(square, setting.callers, size * seconds)
        print(f"Ray Serve with {setting}: {rate:.0f} calls/s", file=sys.stderr)
        return rate

    if not setting:
        rates = {tried: await measure(tried, TRIAL_SECONDS) for tried in SERVE_SETTINGS}
        setting = max(rates, key=rates.__getitem__)
    return {"rate": await measure(setting, RATE_SECONDS), "setting": json.dumps(setting)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=float, default=1, help="multiplies the durations")
    parser.add_argument("--server", help="measure this Millrace cluster, instead of starting Ray")
    parser.add_argument("--rate", action="store_true", help="with --server, also measure concurrent calls")
    parser.add_argument("--setting", help="Ray Serve's setting, as an earlier run has printed it")
    flags = parser.parse_args()

    # Libraries print their own messages to standard output.
    with os.fdopen(os.dup(1), "w") as output, tempfile.TemporaryDirectory() as home:
        os.dup2(2, 1)
        if flags.server:
            figures = measure_millrace(flags.server, flags.size, flags.rate)
        else:
            setting = ServeSetting(*json.loads(flags.setting)) if flags.setting else None
            figures = measure_ray(flags.size, setting, Path(home))
        json.dump(figures, output)


if __name__ == "__main__":
    main()
