"""Runs the same waiting function on 1, 2, 4, … 64 worker processes of Millrace, Ray and Dask.

The function waits instead of computing, because a few cores can measure that for many workers. Each
worker gets the same number of calls, one for each batch or task. Each point of the curve runs in a new
process, with a time limit. Its figures include everything below that process: the client, the
coordinator or head, the workers and their Pythons.

There are two rates, because Millrace starts new Pythons for each job, while Ray and Dask keep theirs.
The rate of the whole job includes that start. The running rate is the sum over all workers, each from
its first call to its last.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from math import nan
from pathlib import Path

import curve
from compare import INSTALL, ROOT

CALL_SECONDS = 0.5
CALLS_PER_WORKER = 16
KILL_AFTER_CALLS = 4  # for each worker
START_GROUP = 8  # Millrace's workers that start at the same time
SATURATED = 0.8  # the machine's CPU use above which a point measures the machine
POINT_SECONDS = 180  # the time limit of a point


def waiting_function(calls):
    """Returns the function that all systems run. It logs its process ID and the time to `calls`."""

    def wait(n):
        with open(calls, "a") as file:
            file.write(f"{os.getpid()} {time.monotonic()}\n")
        time.sleep(CALL_SECONDS)
        return n * n

    return wait


class Millrace:
    """A coordinator with its log in a folder, and workers of one slot that join by gossip."""

    def __init__(self, workers, folder):
        import millrace

        self.folder = folder
        _, printed = self.launch(
            "coordinator", "--listen=127.0.0.1:0", "--gossip=127.0.0.1:0", "--store=store"
        )
        self.gossip = printed["gossip"]
        with ThreadPoolExecutor(START_GROUP) as starters:
            self.workers = list(starters.map(self.add_worker, range(workers)))
        self.client = millrace.connect(printed["listen"])

    def launch(self, *args):
        """Starts a process, and returns it with the addresses that it prints."""
        command = [os.environ["MILLRACE_PROGRAM"], *args, "--log=error"]
        process = subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE, text=True)
        printed = {}
        while "gossip" not in printed:
            name, value = process.stdout.readline().split()
            printed[name] = value
        return process, printed

    def add_worker(self, number):
        flags = "--slots=1", "--sandbox=off", "--allow-command=*", f"--python-env=default={sys.executable}"
        return self.launch("worker", f"--name=w{number}", f"--join={self.gossip}", *flags)[0]

    def map(self, function, items):
        return list(self.client.map(function, items, batch_records=1, quiet=True))

    def kill(self, pid):
        """Kills the whole worker that runs a Python. Starts another, as Ray and Dask do by themselves."""
        import psutil

        above = {process.pid for process in psutil.Process(pid).parents()}
        next(worker for worker in self.workers if worker.pid in above).kill()
        self.workers.append(self.add_worker(len(self.workers)))


class Ray:
    """One node, whose worker processes start on demand."""

    def __init__(self, workers, folder):
        import ray

        self.ray = ray
        ray.init(
            address="local",
            num_cpus=workers,
            object_store_memory=100 << 20,  # by default, 30 % of the memory
            include_dashboard=False,
            log_to_driver=False,
            _node_ip_address="127.0.0.1",
            _temp_dir=str(folder),
        )

    def map(self, function, items):
        task = self.ray.remote(function)
        return self.ray.get([task.remote(n) for n in items])

    def kill(self, pid):
        os.kill(pid, signal.SIGKILL)


class Dask:
    """A local cluster of worker processes with one thread each."""

    def __init__(self, workers, folder):
        from distributed import Client

        self.client = Client(n_workers=workers, threads_per_worker=1, memory_limit=0, dashboard_address=None)

    def map(self, function, items):
        return self.client.gather(self.client.map(function, items, pure=False))

    def kill(self, pid):
        os.kill(pid, signal.SIGKILL)


SYSTEMS = {system.__name__: system for system in (Millrace, Ray, Dask)}


class Point:
    """Measures one system with one number of workers."""

    def __init__(self, system, workers, folder):
        self.began = time.monotonic()
        self.workers = workers
        self.calls = folder / "calls"
        self.function = waiting_function(str(self.calls))
        self.system = system(workers, folder)

    def callers(self):
        """Returns the process ID of each call that the current job has started."""
        return [int(pid) for pid in self.calls.read_text().split()[::2]]

    def running_rate(self):
        """Returns the last job's records per second, from each worker's first call to its last."""
        starts = defaultdict(list)
        for pid, at in map(str.split, self.calls.read_text().splitlines()):
            starts[pid].append(float(at))
        return sum((len(times) - 1) / (times[-1] - times[0]) for times in starts.values() if len(times) > 1)

    def job(self, count):
        """Runs a job, checks its answer, and returns its seconds."""
        self.calls.write_text("")
        start = time.monotonic()
        answer = self.system.map(self.function, range(count))
        seconds = time.monotonic() - start
        if answer != [n * n for n in range(count)]:
            raise AssertionError("the answer is wrong")
        return seconds

    def interrupted_job(self, count, after_calls, action):
        """Runs a job, and calls `action` once that many calls have started. Returns both results."""

        def act():
            while len(self.callers()) < after_calls:
                time.sleep(0.05)
            return action()

        self.calls.write_text("")
        acted = ThreadPoolExecutor(1).submit(act)
        return self.job(count), acted.result()

    def kill(self):
        """Kills a worker in the middle of a call."""
        pid = self.callers()[-1]
        time.sleep(CALL_SECONDS / 2)
        self.system.kill(pid)

    def measure(self):
        import psutil

        self.job(1)
        cold = time.monotonic() - self.began
        while len(set(self.callers())) < self.workers:
            self.job(4 * self.workers)
        warm = self.job(1)
        _, memory = self.interrupted_job(4 * self.workers, 2 * self.workers, own_memory)
        count = CALLS_PER_WORKER * self.workers
        psutil.cpu_percent()
        seconds = self.job(count)
        cpu = psutil.cpu_percent() / 100
        running = self.running_rate()
        with_kill, _ = self.interrupted_job(count, KILL_AFTER_CALLS * self.workers, self.kill)
        return {
            "running": running,
            "whole": count / seconds,
            "cpu": cpu,
            "saturated": cpu > SATURATED,
            "cold": cold,
            "warm": warm,
            "memory": memory / self.workers,
            "kill": with_kill - seconds,
            "repeated": len(self.callers()) - count,
        }


def own_memory():
    """Returns the MB of this process and all below it. Pss counts a shared page once in the sum."""
    import psutil

    total = 0
    for process in psutil.Process(), *psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            total += process.memory_full_info().pss
    return total / 1e6


def report_point(name, workers, folder):
    """Runs in the point's own process. It writes the figures, and waits to be killed with its workers."""
    try:
        figures = Point(SYSTEMS[name], workers, folder).measure()
    except Exception as error:
        figures = {"error": repr(error)}
    (folder / "unfinished").write_text(json.dumps(figures))
    (folder / "unfinished").rename(folder / "figures")
    threading.Event().wait()


def kill_tree(pid):
    """Kills a process and all below it. It suspends them first, so that none replaces a killed one."""
    import psutil

    top = psutil.Process(pid)
    for act in psutil.Process.suspend, psutil.Process.kill:
        for process in top, *top.children(recursive=True):
            with contextlib.suppress(psutil.Error):
                act(process)


def run_point(name, workers):
    """Returns the figures of a point, or its error."""
    with tempfile.TemporaryDirectory() as folder, open(Path(folder, "log"), "w+") as log:
        command = [sys.executable, __file__, "--point", name, str(workers), folder]
        environment = os.environ | {"HOME": folder, "TMPDIR": folder}  # Ray writes to ~/.ray
        process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        figures = Path(folder, "figures")
        deadline = time.monotonic() + POINT_SECONDS
        try:
            while not figures.exists() and time.monotonic() < deadline:
                if process.poll() is not None:
                    return {"error": Path(log.name).read_text()[-2000:]}
                time.sleep(0.2)
        finally:
            if process.poll() is None:
                kill_tree(process.pid)
                process.wait()
        return json.loads(figures.read_text()) if figures.exists() else {"error": f"over {POINT_SECONDS} s"}


HEADER = """\
                      records/s       speed-up        first result, s   MB for   a kill -9 costs
         workers  running  whole  running  whole   CPU    cold   warm  a worker     s  more calls"""
ROW = (
    "{running:9.1f}{whole:7.1f}{0:9.1f}{1:7.1f}{cpu:6.0%}{cold:8.1f}{warm:7.2f}"
    "{memory:10.0f}{kill:6.1f}{repeated:12}"
)


def run_curve(name, counts):
    """Prints a system's points, and returns those that have figures by their number of workers."""
    points = {}
    for workers in counts:
        figures = run_point(name, workers)
        if "error" in figures:
            print(f"{name:9}{workers:7}  failed: {figures['error']}", flush=True)
            continue
        points[workers] = figures
        speed_ups = [figures[rate] / points[1][rate] if 1 in points else nan for rate in ("running", "whole")]
        mark = "  saturated" if figures["saturated"] else ""
        print(f"{name:9}{workers:7}{ROW.format(*speed_ups, **figures)}{mark}", flush=True)
    return points


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--most", type=int, default=64, help="the largest number of workers")
    parser.add_argument("--picture", type=Path, default=Path("scaling.svg"))
    parser.add_argument("--point", nargs=3, help=argparse.SUPPRESS)
    flags = parser.parse_args()
    if flags.point:
        name, workers, folder = flags.point
        report_point(name, int(workers), Path(folder))
    missing = [name for name in ("cloudpickle", "psutil", "ray", "distributed") if not find_spec(name)]
    if missing:
        sys.exit(f"missing: {', '.join(missing)}; to get them: {INSTALL}")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.update(PYTHONPATH=f"{ROOT}/python/src", RAY_USAGE_STATS_ENABLED="0")
    counts = [1 << power for power in range(max(flags.most, 2).bit_length())]
    print(f"{CALLS_PER_WORKER} calls of {CALL_SECONDS} s for each worker\n{HEADER}", flush=True)
    curves = {name: run_curve(name, counts) for name in SYSTEMS}
    flags.picture.write_text(curve.draw(curves, counts, CALL_SECONDS))
    print(f"the curve is in {flags.picture}")
    if len(curves["Millrace"]) < len(counts):
        sys.exit("a point of Millrace has failed")


if __name__ == "__main__":
    main()
