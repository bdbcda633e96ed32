"""What differs between Millrace, Ray and Dask: the commands that start a cluster, and the client's calls.

The static methods return commands, whose working directory is the cluster's folder. An instance exists only
in the client's process, and imports only its own tool.

A *tuned* cluster is configured to recover from faults quickly. All of its processes get the tool's
`tuned_environment`.
"""

import subprocess
import time
from collections import deque
from typing import NamedTuple

from workload import work, work_on_batch

HOST, PORT = "127.0.0.1", 7500
SCHEDULER = f"{HOST}:{PORT}"
MAX_PENDING_TASKS = 12  # enough to keep a small cluster busy
REDIS_PORT = 6379
CLIENT_HOST = "127.0.0.2"  # Ray's client chooses its node by the address


class Job(NamedTuple):
    """Calls of `work` for the items 0 to count - 1."""

    count: int
    seconds: float
    computes: bool = False
    call_log: str = ""
    batch_size: int | None = None  # by default, Millrace chooses, and Ray and Dask run a task per item
    keep_warm: bool = False  # only for Millrace, because Ray and Dask always keep their processes

    @property
    def arguments(self):
        return self.seconds, self.computes, self.call_log

    def batches(self):
        items = range(self.count)
        return [items[first : first + self.batch_size] for first in items[:: self.batch_size]]


def in_window(submit, wait, count):
    """Yields the results of tasks in order. It limits the pending tasks, so that submitting delays no result."""
    pending = deque()
    for item in range(count):
        pending.append(submit(item))
        if len(pending) == MAX_PENDING_TASKS:
            yield wait(pending.popleft())
    yield from map(wait, pending)


class Tool:
    tuned_environment = {}

    def time_first_result(self, job):
        """Returns the seconds until a job's first result has arrived, and all results."""
        start = time.monotonic()
        results = iter(self.results(job))
        first = next(results)
        return time.monotonic() - start, [first, *results]


class Millrace(Tool):
    name = "Millrace"
    default_timeout = "gossip's failure detector, or else `--lease` after 10 s"
    tuning = "one record per batch (`batch_records=1`), with the default timeouts"

    @staticmethod
    def scheduler_command(folder):
        return ["millrace", "coordinator", f"--listen={SCHEDULER}", "--store=store"]

    @staticmethod
    def worker_command(folder, tuned):
        flags = ["--slots=1", "--allow-command=python3", "--sandbox=off", f"--temp-dir={folder}"]
        return ["millrace", "worker", f"--join={HOST}:{PORT + 1}", *flags]

    def __init__(self):
        import millrace

        self.millrace, self.stub = millrace, None

    def connect(self, tuned):
        self.client = self.millrace.connect(SCHEDULER, quiet=True)

    def count_workers(self):
        listing = subprocess.run(["millrace", "workers", "--json", "--server", SCHEDULER], capture_output=True)
        return listing.stdout.count(b"WORKER_STATE_READY")

    def run(self, job):
        return list(self.results(job))

    def results(self, job):
        options = {"keep_warm": "10m"} if job.keep_warm else {}
        if job.batch_size:
            options["batch_records"] = job.batch_size
        return self.client.map(work, range(job.count), args=job.arguments, **options)

    def run_go_function(self, job):
        """Squares the job's items in a Go function, which it calls through the generated gRPC stubs."""
        import grpc
        from millrace.v1 import job_pb2, job_service_pb2, job_service_pb2_grpc

        self.stub = self.stub or job_service_pb2_grpc.JobServiceStub(grpc.insecure_channel(SCHEDULER))
        source = job_pb2.Source(records=map(str, range(job.count)))
        spec = job_pb2.JobSpec(source=source, stages=[job_pb2.Stage(function="square")])
        submitted = self.stub.SubmitJob(job_service_pb2.SubmitJobRequest(spec=spec))
        chunks = self.stub.ReadResult(job_service_pb2.ReadResultRequest(id=submitted.job.id))
        return [int(line) for line in b"".join(chunk.data for chunk in chunks).split()]


class Ray(Tool):
    name = "Ray"
    default_timeout = (
        "`health_check_failure_threshold`, which is 5 checks. They are 3 s apart (`health_check_period_ms`), which "
        "also delays the recovery from a kill, and each waits 10 s for a frozen node (`health_check_timeout_ms`)"
    )
    tuning = (
        "a node is dead after 3 failed health checks, which are 1 s apart and each wait 1 s, and gRPC's keepalives "
        "break a silent connection before that. The head keeps its state in Redis, which is never killed, and the "
        "client has a node of its own so that it outlives the head. If Ray opens a new connection to a frozen node, "
        "it still waits for gRPC's timeout of 20 s, for which we found no setting"
    )
    tuned_environment = {
        "RAY_health_check_initial_delay_ms": "0",
        "RAY_health_check_period_ms": "1000",
        "RAY_health_check_timeout_ms": "1000",
        "RAY_health_check_failure_threshold": "3",
        "RAY_grpc_client_keepalive_time_ms": "500",
        "RAY_grpc_client_keepalive_timeout_ms": "1000",
        "RAY_REDIS_ADDRESS": f"{HOST}:{REDIS_PORT}",
    }

    @staticmethod
    def node_command(folder, *flags, host=HOST):
        # Without --block, no Python process of the command remains to count against the node's memory.
        # Nodes on one machine would compete for ports and socket names, so each gets free ports and a folder.
        return [
            *("ray", "start", f"--node-ip-address={host}", f"--temp-dir={folder}", "--disable-usage-stats"),
            *("--object-store-memory=100000000", "--min-worker-port=0", "--max-worker-port=0", *flags),
        ]

    @staticmethod
    def scheduler_command(folder):
        return Ray.node_command(folder, "--head", f"--port={PORT}", "--num-cpus=0", "--include-dashboard=false")

    @staticmethod
    def worker_command(folder, tuned):
        return Ray.node_command(folder, f"--address={SCHEDULER}", "--num-cpus=1")

    @staticmethod
    def client_node_command(folder):
        return Ray.node_command(folder, f"--address={SCHEDULER}", "--num-cpus=0", host=CLIENT_HOST)

    @staticmethod
    def redis_command(folder):
        return ["redis-server", "--port", str(REDIS_PORT), "--dir", folder, "--appendonly", "yes"]

    def __init__(self):
        import ray

        self.ray, self.work, self.work_on_batch = ray, ray.remote(work), ray.remote(work_on_batch)

    def connect(self, tuned):
        self.ray.init(address=SCHEDULER, log_to_driver=False, _node_ip_address=CLIENT_HOST if tuned else HOST)

    def count_workers(self):
        return sum(node["Alive"] and "CPU" in node["Resources"] for node in self.ray.nodes())

    def run(self, job):
        # Ray sends a small result to the client as soon as its task ends, so one `get` loses nothing.
        if not job.batch_size:
            return self.ray.get([self.work.remote(item, *job.arguments) for item in range(job.count)])
        batches = self.ray.get([self.work_on_batch.remote(batch, *job.arguments) for batch in job.batches()])
        return [result for batch in batches for result in batch]

    def results(self, job):
        return in_window(lambda item: self.work.remote(item, *job.arguments), self.ray.get, job.count)


class Dask(Tool):
    name = "Dask"
    default_timeout = (
        "`distributed.scheduler.worker-ttl`, 5 minutes, so the benchmark gives up before Dask would recover"
    )
    tuning = (
        "`worker-ttl` is 0.5 s, although Dask always waits at least 5 s. Connecting times out after 3 s, and workers "
        "have no nanny. Dask has no setting that lets a job outlive its scheduler"
    )
    tuned_environment = {
        "DASK_DISTRIBUTED__SCHEDULER__WORKER_TTL": "500ms",
        "DASK_DISTRIBUTED__COMM__TIMEOUTS__CONNECT": "3s",
    }

    @staticmethod
    def scheduler_command(folder):
        return ["dask", "scheduler", f"--host={HOST}", f"--port={PORT}", "--no-dashboard"]

    @staticmethod
    def worker_command(folder, tuned):
        flags = ["--nworkers=1", "--nthreads=1", "--no-dashboard", f"--local-directory={folder}"]
        if tuned:
            flags.append("--no-nanny")  # or the scheduler would wait 30 s for the frozen nanny to restart its worker
        return ["dask", "worker", f"tcp://{SCHEDULER}", f"--host={HOST}", *flags]

    def __init__(self):
        import distributed

        self.distributed = distributed

    def connect(self, tuned):
        self.client = self.distributed.Client(f"tcp://{SCHEDULER}")

    def count_workers(self):
        return len(self.client.nthreads())

    def run(self, job):
        arguments = {"seconds": job.seconds, "computes": job.computes, "call_log": job.call_log}
        if job.batch_size:
            batches = self.client.gather(self.client.map(work_on_batch, job.batches(), pure=False, **arguments))
            return [result for batch in batches for result in batch]
        futures = self.client.map(work, range(job.count), pure=False, **arguments)
        # One `gather` is cheaper, so only the jobs that may lose a worker collect results one by one.
        return self.collect_as_completed(futures) if job.call_log else self.client.gather(futures)

    def results(self, job):
        def submit(item):
            return self.client.submit(work, item, *job.arguments, pure=False)

        return in_window(submit, self.distributed.Future.result, job.count)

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
