"""What differs between Millrace, Ray and Dask: the commands that start a cluster, and the client's calls.

The static methods return commands, whose working directory is the cluster's folder. An instance exists only
in the client's process, and imports only its own tool.
"""

import subprocess
from typing import NamedTuple

from workload import work, work_on_batch

HOST, PORT = "127.0.0.1", 7500
SCHEDULER = f"{HOST}:{PORT}"


class Job(NamedTuple):
    """Calls of `work` for the items 0 to count - 1."""

    count: int
    seconds: float
    computes: bool = False
    call_log: str = ""
    batch_size: int = 1  # the items in each task of Ray or Dask; Millrace chooses its own batches
    keep_warm: bool = False  # only for Millrace, because Ray and Dask always keep their processes

    @property
    def arguments(self):
        return self.seconds, self.computes, self.call_log

    def batches(self):
        items = range(self.count)
        return [items[first : first + self.batch_size] for first in items[:: self.batch_size]]


class Millrace:
    name = "Millrace"
    freeze_timeout = "gossip's failure detector, or else `--lease` after 10 s"

    @staticmethod
    def scheduler_command(folder):
        return ["millrace", "coordinator", f"--listen={SCHEDULER}", "--store=store"]

    @staticmethod
    def worker_command(folder):
        flags = ["--slots=1", "--allow-command=python3", "--sandbox=off", f"--temp-dir={folder}"]
        return ["millrace", "worker", f"--join={HOST}:{PORT + 1}", *flags]

    def __init__(self):
        import millrace

        self.millrace = millrace

    def connect(self):
        self.client = self.millrace.connect(SCHEDULER, quiet=True)

    def count_workers(self):
        listing = subprocess.run(["millrace", "workers", "--json", "--server", SCHEDULER], capture_output=True)
        return listing.stdout.count(b"WORKER_STATE_READY")

    def run(self, job):
        options = {"keep_warm": "10m"} if job.keep_warm else {}
        return list(self.client.map(work, range(job.count), args=job.arguments, **options))


class Ray:
    name = "Ray"
    freeze_timeout = (
        "`health_check_failure_threshold`, which is 5 checks. They are 3 s apart (`health_check_period_ms`), which "
        "also delays the recovery from a kill, and each waits 10 s for a frozen node (`health_check_timeout_ms`)"
    )

    @staticmethod
    def node_command(folder, *flags):
        # Without --block, no Python process of the command remains to count against the node's memory.
        # Nodes on one machine would compete for ports and socket names, so each gets free ports and a folder.
        return [
            *("ray", "start", f"--node-ip-address={HOST}", f"--temp-dir={folder}", "--disable-usage-stats"),
            *("--object-store-memory=100000000", "--min-worker-port=0", "--max-worker-port=0", *flags),
        ]

    @staticmethod
    def scheduler_command(folder):
        return Ray.node_command(folder, "--head", f"--port={PORT}", "--num-cpus=0", "--include-dashboard=false")

    @staticmethod
    def worker_command(folder):
        return Ray.node_command(folder, f"--address={SCHEDULER}", "--num-cpus=1")

    def __init__(self):
        import ray

        self.ray, self.work, self.work_on_batch = ray, ray.remote(work), ray.remote(work_on_batch)

    def connect(self):
        self.ray.init(address=SCHEDULER, log_to_driver=False)

    def count_workers(self):
        return sum(node["Alive"] and "CPU" in node["Resources"] for node in self.ray.nodes())

    def run(self, job):
        # Ray sends a small result to the client as soon as its task ends, so one `get` loses nothing.
        if job.batch_size == 1:
            return self.ray.get([self.work.remote(item, *job.arguments) for item in range(job.count)])
        batches = self.ray.get([self.work_on_batch.remote(batch, *job.arguments) for batch in job.batches()])
        return [result for batch in batches for result in batch]


class Dask:
    name = "Dask"
    freeze_timeout = (
        "`distributed.scheduler.worker-ttl`, 5 minutes, so the benchmark gives up before Dask would recover"
    )

    @staticmethod
    def scheduler_command(folder):
        return ["dask", "scheduler", f"--host={HOST}", f"--port={PORT}", "--no-dashboard"]

    @staticmethod
    def worker_command(folder):
        flags = "--nworkers=1", "--nthreads=1", "--no-dashboard", f"--local-directory={folder}"
        return ["dask", "worker", f"tcp://{SCHEDULER}", f"--host={HOST}", *flags]

    def __init__(self):
        import distributed

        self.distributed = distributed

    def connect(self):
        self.client = self.distributed.Client(f"tcp://{SCHEDULER}")

    def count_workers(self):
        return len(self.client.nthreads())

    def run(self, job):
        arguments = {"seconds": job.seconds, "computes": job.computes, "call_log": job.call_log}
        if job.batch_size > 1:
            batches = self.client.gather(self.client.map(work_on_batch, job.batches(), pure=False, **arguments))
            return [result for batch in batches for result in batch]
        futures = self.client.map(work, range(job.count), pure=False, **arguments)
        # One `gather` is cheaper, so only the jobs that may lose a worker collect results one by one.
        return self.collect_as_completed(futures) if job.call_log else self.client.gather(futures)

    def collect_as_completed(self, futures):
        """Fetches and releases each result at once, or Dask would recompute all results of a lost worker."""
        results = dict.fromkeys(future.key for future in futures)
        for future, result in self.distributed.as_completed(futures, with_results=True):
            if isinstance(result, BaseException):  # a cancelled future
                raise result
            results[future.key] = result
            future.release()
        return list(results.values())


TOOLS = {"millrace": Millrace, "ray": Ray, "dask": Dask}
