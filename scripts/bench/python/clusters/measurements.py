"""The three parts of the benchmark: overhead, faults and throughput.

Each part is a generator of measurements for one tool. A measurement is a pair of a row, which says what is
measured, and a function that returns the metrics. This lets the caller record a failure and continue.
"""

import os
import statistics
import time
from functools import partial
from typing import NamedTuple

from cluster import CallLog, ClientFailed, WrongAnswer, check_results, wait_until
from tools import Job

CORES = len(os.sched_getaffinity(0))


class Task(NamedTuple):
    seconds: float
    computes: bool


# Tasks that compute cannot scale beyond the machine's cores. Sleeping ones can, and so measure scheduling.
TASKS = {"1ms": Task(0.001, True), "20ms": Task(0.02, False), "1s": Task(1, False)}
WORK_SECONDS = 5  # the total duration of a job's tasks, per worker that can be busy at once
BATCH_SECONDS = 0.2  # long enough to hide the cost of a task, and short enough to balance the load
MAX_SEPARATE_TASKS = 1000  # Ray and Dask need several milliseconds for each, which would prolong the run
SETTLE_SECONDS = 0.2  # the pause after a job, so that the job's CPU time includes its cleanup

FAULTS = {
    "none": "undisturbed",
    "add": "a worker is added",
    "kill": "a worker is killed",
    "freeze": "a worker is frozen",
    "scheduler": "the scheduler is killed and restarted",
}
SMALL_CLUSTER = 3  # the number of workers when measuring overhead and faults
FAULT_TASKS, FAULT_TASK_SECONDS = 2000, 0.02
FAULT_AFTER = 0.3  # the fault is injected once this fraction of the tasks has ended
RESTART_SECONDS = 1
JOB_TIMEOUT_SECONDS = 90  # a client can hang forever after a fault

LATENCY_JOBS, LATENCY_WARM_UPS = 11, 3
FIRST_RESULT_TASKS = 1000


def overhead_measurements(cluster, flags):
    row = {"workers": SMALL_CLUSTER}
    yield {**row, "case": "start"}, partial(measure_start, cluster)
    latency = partial(measure_latency, cluster)
    yield {**row, "case": "latency", "mode": "default"}, partial(latency, Job(1, 0))
    if cluster.tool == "millrace":
        yield {**row, "case": "latency", "mode": "keep_warm"}, partial(latency, Job(1, 0, keep_warm=True))
        yield {**row, "case": "latency", "mode": "go"}, partial(latency, Job(1, 0), "run_go_function")
    yield {**row, "case": "first_result"}, partial(measure_first_result, cluster)
    yield {**row, "case": "memory"}, partial(measure_memory, cluster)


def measure_start(cluster):
    """Measures from the scheduler's command until every worker is attached and a result has arrived."""
    cluster.start_client()
    start, cpu = time.monotonic(), cluster.cgroup.cpu_seconds()
    cluster.start(SMALL_CLUSTER)
    cluster.run(Job(1, 0))
    metrics = {"seconds": time.monotonic() - start, "cpu_seconds": cluster.cgroup.cpu_seconds() - cpu}
    cluster.warm_up()
    return metrics


def measure_latency(cluster, job, method="run"):
    cluster.ensure_workers(SMALL_CLUSTER)
    samples = [cluster.run(job, method) for _ in range(LATENCY_WARM_UPS + LATENCY_JOBS)][LATENCY_WARM_UPS:]
    return {"milliseconds": 1000 * statistics.median(samples)}


def measure_first_result(cluster):
    """Measures from a long job's submission until its client has the result of the first item."""
    cluster.ensure_workers(SMALL_CLUSTER)
    job = Job(FIRST_RESULT_TASKS, FAULT_TASK_SECONDS)
    seconds, results = cluster.call("time_first_result", job)
    check_results(job, results)
    return {"milliseconds": 1000 * seconds}


def measure_memory(cluster):
    """Measures idle workers that have one Python process each, with the function loaded."""
    if cluster.tool == "millrace":
        cluster.stop()  # the jobs before this one may have left other warm processes
    cluster.ensure_workers(SMALL_CLUSTER)
    cluster.warm_up(keep_warm=True)
    time.sleep(SETTLE_SECONDS)
    return {"megabytes": statistics.median(worker.pss_bytes() / 1e6 for worker in cluster.workers)}


def fault_measurements(cluster, flags):
    count = max(SMALL_CLUSTER, round(FAULT_TASKS * flags.size))
    for mode in "default", "tuned":
        for fault in FAULTS:
            row = {"case": fault, "mode": mode, "workers": SMALL_CLUSTER, "count": count}
            yield row, partial(measure_fault, cluster, fault, count, tuned=mode == "tuned")


def measure_fault(cluster, fault, count, tuned):
    """Runs a job with a fault. Ray and Dask get one task per item, because that repeats the least work."""
    cluster.ensure_workers(SMALL_CLUSTER, tuned)
    call_log = CallLog(cluster.folder / "call_log")
    job = Job(count, FAULT_TASK_SECONDS, call_log=str(call_log.path))
    if tuned and cluster.tool == "millrace":
        job = job._replace(batch_size=1)

    start = time.monotonic()
    cluster.submit(job)
    wait_until(lambda: call_log.count_ends() >= FAULT_AFTER * count or cluster.has_response(), "tasks")
    if fault != "none" and cluster.has_response():
        cluster.wait_and_check_results(job, 0)  # raises the client's error, if there is one
        raise RuntimeError("the job ended before the fault; increase --size")
    inject_fault(cluster, fault)

    metrics = {}
    try:
        metrics["seconds"] = cluster.wait_and_check_results(job, start + JOB_TIMEOUT_SECONDS - time.monotonic())
    except TimeoutError:
        metrics["unfinished"] = f"in {JOB_TIMEOUT_SECONDS} s"
    except ClientFailed as error:
        metrics.update(unfinished="(job lost)", client_error=str(error))

    started = [item for item, _ in call_log.entries("start")]
    ended = {item for item, _ in call_log.entries("end")}
    if "seconds" in metrics and len(ended) != count:
        raise WrongAnswer(f"the client has all results, but only {len(ended)} of {count} calls have ended")
    metrics["repeated"] = len(started) - len(set(started))
    if fault != "none" or "unfinished" in metrics:
        cluster.stop()
    return metrics


def inject_fault(cluster, fault):
    if fault == "add":
        cluster.add_worker()
    elif fault == "kill":
        cluster.workers[-1].kill()
    elif fault == "freeze":
        cluster.workers[-1].freeze()
    elif fault == "scheduler":
        cluster.scheduler.kill()
        time.sleep(RESTART_SECONDS)
        cluster.start_scheduler()


def throughput_measurements(cluster, flags):
    cluster.stop()
    for workers in sorted(flags.workers):
        for name, task in TASKS.items():
            for mode, job in throughput_jobs(cluster.tool, task, workers, flags.size).items():
                row = {"case": name, "workers": workers, "mode": mode, "count": job.count}
                if mode == "batches":
                    row["batch_size"] = job.batch_size
                yield row, partial(measure_throughput, cluster, workers, job)


def throughput_jobs(tool, task, workers, size):
    """Returns a job for each mode of a tool."""
    busy_workers = min(workers, CORES) if task.computes else workers
    count = busy_workers * max(1, round(size * WORK_SECONDS / task.seconds))
    job = Job(count, task.seconds, task.computes)
    if tool == "millrace":
        return {"default": job}

    jobs = {"items": job._replace(count=min(count, max(workers, round(size * MAX_SEPARATE_TASKS))))}
    if (batch_size := round(BATCH_SECONDS / task.seconds)) > 1:
        jobs["batches"] = job._replace(batch_size=batch_size)
    return jobs


def measure_throughput(cluster, workers, job):
    cluster.ensure_workers(workers)
    cpu = cluster.cgroup.cpu_seconds()
    seconds = cluster.run(job)
    time.sleep(SETTLE_SECONDS)
    cpu = cluster.cgroup.cpu_seconds() - cpu
    return {
        "seconds": seconds,
        "cpu_seconds": cpu,
        "items_per_second": job.count / seconds,
        "cpu_seconds_per_1000": 1000 * cpu / job.count,
    }


PARTS = {"overhead": overhead_measurements, "faults": fault_measurements, "throughput": throughput_measurements}
