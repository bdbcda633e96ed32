"""Compares the Python package with the standard library, Daft and Ray Data.

Each run is a new process of tasks.py, so the figures include the start. The first round checks that
the answers agree, and writes the .pyc files. Memory is the sum over all processes, from samples.
"""

import argparse
import contextlib
import math
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
INSTALL = "pip install -r scripts/bench/python/requirements.txt"
REQUIRED_MODULES = ["cloudpickle", "nanoarrow", "numpy", "PIL", "psutil", "pyarrow"]
EMBEDDING_MODULES = ["onnxruntime", "tokenizers"]
SAMPLE_SECONDS = 0.1


class Task(NamedTuple):
    work: str  # the prefix of its functions in tasks.py
    count: int
    about: str


TASKS = {
    "start": Task("squares", 10, "numbers (wanted: 0.2 s of CPU)"),
    "numbers": Task("squares", 1_000_000, "numbers (wanted: 1.5 times the CPU of Pool.imap)"),
    "first": Task("first", 2000, "calls of 50 ms, until the first result (wanted: 0.4 s)"),
    "waits": Task("waits", 2000, "async calls of 50 ms, 64 at once (wanted: 2 s and 80 MB)"),
    "rows": Task("rows", 5_000_000, "Parquet rows through pyarrow (wanted: 1.2 times the CPU of Daft)"),
    "products": Task("products", 5_000_000, "rows get a new column (wanted: 1.2 times the CPU of Daft)"),
    "declared": Task("declared", 5_000_000, "rows get a new column, with columns="),
    "records": Task("records", 1_000_000, "Parquet rows through a cheap function of records"),
    "images": Task("images", 400, "JPEGs, decoded for a small model (wanted: the CPU of Daft)"),
    "images2": Task("images2", 400, "JPEGs, with a second map before the model (wanted: the CPU of Daft)"),
    "vectors": Task("vectors", 3000, "texts to embeddings (wanted: 1.05 times the CPU of Daft)"),
}


def texts(folder, count):
    """Writes four Parquet files with `count` texts in all."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    words = (ROOT / "LICENSE").read_text().split()
    choices = random.Random(1).choices
    for part in range(4):
        column = [" ".join(choices(words, k=8)) for _ in range(part, count, 4)]
        pq.write_table(pa.table({"text": column}), folder / f"{part}.parquet", row_group_size=125_000)


def sales(folder, count):
    """Writes four Parquet files with `count` rows of numbers in all."""
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet as pq

    draw = np.random.default_rng(1).integers
    for part, ids in enumerate(np.array_split(np.arange(count), 4)):
        table = pa.table(
            {"id": ids, "price": draw(1, 10_000, len(ids)) / 100, "count": draw(1, 50, len(ids))}
        )
        pq.write_table(table, folder / f"{part}.parquet", row_group_size=125_000)


def photos(folder, count):
    """Writes JPEGs of about 60 kB."""
    import numpy as np
    from PIL import Image

    draw = np.random.default_rng(1).integers
    for n in range(count):
        Image.fromarray(draw(0, 256, (48, 64, 3), np.uint8)).resize((640, 480)).save(folder / f"{n}.jpg")


INPUT_WRITERS = dict(rows=texts, vectors=texts, images=photos, images2=photos)
INPUT_WRITERS.update(products=sales, declared=sales, records=sales)


def input_folder(write, folder, count):
    """Returns the folder of an input, which is named after `write`. Only the first run writes it."""
    path = folder / f"{write.__name__}{count}"
    if not path.exists():
        write(unfinished := Path(tempfile.mkdtemp(dir=folder)), count)
        unfinished.rename(path)
    return str(path)


def checksum(folder):
    """Returns a sum over the Parquet files of a result."""
    import pyarrow.compute as pc
    import pyarrow.parquet as pq

    table = pq.read_table(sorted(folder.glob("*.parquet")))
    if "total" in table.column_names:
        return pc.sum(table["total"]).as_py()
    if "vector" in table.column_names:
        return pc.sum(pc.abs(pc.list_flatten(table["vector"]))).as_py()
    return pc.sum(pc.count_substring(table["upper"], "E")).as_py()


class Sampler(threading.Thread):
    """Samples the CPU time and memory of all descendants, because getrusage misses Ray's workers."""

    def __init__(self):
        super().__init__(daemon=True)
        self.done, self.cpu, self.peak_bytes = threading.Event(), {}, 0

    def run(self):
        import psutil

        while not self.done.wait(SAMPLE_SECONDS):
            memory = 0
            for process in psutil.Process().children(recursive=True):
                with contextlib.suppress(psutil.Error):
                    self.cpu[process.pid] = sum(process.cpu_times()[:2])
                    memory += process.memory_info().rss
            self.peak_bytes = max(self.peak_bytes, memory)


def children_cpu():
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def measure(function, source):
    """Returns a run's answer, and its wall seconds, CPU seconds and peak MB."""
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "out")
        code = f"import tasks; print(tasks.{function}({source!r}, {f'{output}/'!r}))"
        sampler, cpu, start = Sampler(), children_cpu(), time.monotonic()
        sampler.start()
        run = subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True)
        wall = time.monotonic() - start
        sampler.done.set()
        sampler.join()

        if run.returncode:
            sys.exit(f"{function} failed:\n{run.stderr}")
        cpu = max(children_cpu() - cpu, sum(sampler.cpu.values()))
        answer = checksum(output) if output.exists() else int(run.stdout.split()[-1])
    return answer, (wall, cpu, sampler.peak_bytes / 1e6 or math.nan)


def compare(name, tools, flags):
    import tasks

    task = TASKS[name]
    count = max(10, int(task.count * flags.size))
    print(f"{name}: {count:,} {task.about}", flush=True)
    source = input_folder(INPUT_WRITERS[task.work], flags.folder.resolve(), count) if task.work in INPUT_WRITERS else count

    runs = {tool: [] for tool in tools if hasattr(tasks, f"{task.work}_{tool}")}
    answers = {tool: measure(f"{task.work}_{tool}", source)[0] for tool in runs}
    tolerance = 1e-5 if isinstance(answers["millrace"], float) else 0
    if not math.isclose(min(answers.values()), max(answers.values()), rel_tol=tolerance):
        sys.exit(f"the answers differ: {answers}")

    for _ in range(flags.runs):
        for tool, figures in runs.items():
            figures.append(measure(f"{task.work}_{tool}", source)[1])

    medians = {tool: [statistics.median(column) for column in zip(*runs[tool], strict=True)] for tool in runs}
    for tool, (wall, cpu, memory) in medians.items():
        print(f"  {tool:9}{wall:7.2f}{cpu:9.2f}{memory:9.0f}{medians['millrace'][1] / cpu:18.2f}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", nargs="*", help=", ".join(TASKS))
    parser.add_argument("--peers", default="standard,daft,ray")
    parser.add_argument("--folder", type=Path, default=Path(tempfile.gettempdir(), "millrace-bench"))
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--size", type=float, default=1)
    flags = parser.parse_args()
    if unknown := set(flags.tasks) - set(TASKS):
        parser.error(f"there is no task {unknown.pop()}")

    tools = ["millrace", *flags.peers.split(",")]
    missing = [name for name in (*REQUIRED_MODULES, *EMBEDDING_MODULES, "daft", "ray") if not find_spec(name)]
    if missing:
        print(f"missing: {', '.join(missing)}; to get them: {INSTALL}")
    if set(missing) & set(REQUIRED_MODULES):
        return

    flags.folder.mkdir(parents=True, exist_ok=True)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.update(PYTHONPATH=f"{HERE}:{ROOT}/python/src", DO_NOT_TRACK="1", RAY_USAGE_STATS_ENABLED="0")

    print("            wall s    CPU s  peak MB  our CPU / theirs")
    for name in flags.tasks or TASKS:
        if name != "vectors" or not set(missing) & set(EMBEDDING_MODULES):
            compare(name, [tool for tool in tools if tool not in missing], flags)


if __name__ == "__main__":
    main()
