"""Consecutive jobs with keep_warm= reuse the workers' processes."""

from __future__ import annotations

import os
from typing import Any

import millrace as mill


def test_map_loads_a_model_once_on_each_worker(cluster: Any) -> None:
    class Model:
        def __init__(self, version: int) -> None:
            self.instance = f"{version} {os.urandom(8).hex()}"

        def __call__(self, item: int) -> str:
            return self.instance

    client = mill.connect(cluster.server)
    instances = {name for n in range(4) for name in client.map(Model, [n], args=[1], keep_warm=600)}
    assert len(instances) <= 2  # the cluster has two workers
    assert instances.isdisjoint(client.map(Model, [0], args=[2], keep_warm=600))
    assert instances.isdisjoint(client.map(Model, [0], args=[1]))


def test_unterminated_output_line_is_logged_to_its_own_job(cluster: Any, capfd: Any) -> None:
    list(mill.connect(cluster.server).map(lambda n: print("part", n, end=";"), [1], keep_warm=600))
    assert "part 1;" in "".join(capfd.readouterr())
