"""A scheduler, workers with one slot each, and a client, as real processes of any of the tools."""

import multiprocessing
import os
import shutil
import socket
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from tools import HOST, PORT, REDIS_PORT, TOOLS, Job, Ray

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[3]
SETUP_SECONDS = 120  # the limit for each step of starting or growing a cluster
POLL_SECONDS = 0.02


class ClientFailed(Exception):
    """The client has reported an error, or has exited."""


class WrongAnswer(Exception):
    """A job has finished, but its results are not the expected ones."""


def wait_until(condition, what, seconds=SETUP_SECONDS, pause=POLL_SECONDS):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds:g} s for {what}")
        time.sleep(pause)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def check_results(job, results):
    if len(results) != job.count:
        raise WrongAnswer(f"{len(results)} results for {job.count} items")
    for item, result in enumerate(results):
        if result != item * item:
            raise WrongAnswer(f"the result for item {item} is {result!r}")


class CallLog:
    """The file in which each call of a job notes its start and its end."""

    def __init__(self, path):
        self.path = path
        path.write_text("")

    def count_ends(self):
        return self.path.read_bytes().count(b"end")

    def entries(self, event):
        """Returns the item and the process ID of each "start" or "end"."""
        lines = map(str.split, self.path.read_text().splitlines())
        return [(int(item), int(pid)) for kind, item, pid in lines if kind == event]


class Cluster:
    """One tool's cluster, which can be stopped and started again.

    The scheduler, the client and each worker have their own cgroups, which lie below that of the cluster.
    """

    def __init__(self, tool, binary, folder, parent_cgroup):
        self.tool, self.binary, self.folder, self.parent_cgroup = tool, binary, folder, parent_cgroup
        self.cgroup = self.scheduler = self.connection = None
        self.workers, self.processes = [], []
        self.tuned = False

    def start_client(self, tuned=False):
        """Discards any earlier cluster, and waits until a new client has imported its tool."""
        self.stop()
        self.tuned = tuned
        self.folder.mkdir()
        (self.folder / "millrace").symlink_to(self.binary)
        self.cgroup = self.parent_cgroup.create_child(self.tool)
        self.connection, remote = multiprocessing.Pipe()
        with remote:
            command = [sys.executable, HERE / "client.py", self.tool, str(remote.fileno())]
            self.start_process("client", lambda folder: command, pass_fds=[remote.fileno()])
        self.receive(SETUP_SECONDS)

    def start_scheduler(self):
        self.scheduler = self.start_process("scheduler", TOOLS[self.tool].scheduler_command)

    def add_worker(self):
        command_for = partial(TOOLS[self.tool].worker_command, tuned=self.tuned)
        self.workers.append(self.start_process("worker", command_for))

    def start_process(self, role, command_for, **options):
        """Starts a command with a new folder and a log, and returns its cgroup."""
        name = f"{role[0]}{len(self.processes)}"  # short, because Ray puts Unix sockets below the folder
        cgroup = self.cgroup.create_child(name)
        (self.folder / name).mkdir()
        with open(self.folder / f"{role}-{len(self.processes)}.log", "w") as log:
            options.update(stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            command = command_for(self.folder / name)
            self.processes.append(cgroup.start(command, cwd=self.folder, env=self.environment(), **options))
        return cgroup

    def environment(self):
        """Gives all tools the same Python, and keeps the user's settings and state away from them."""
        return {
            "PATH": f"{self.folder}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": f"{HERE}:{ROOT}/python/src",
            "HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "LANG": "C.UTF-8",
            "MILLRACE_PROGRAM": str(self.binary),
            "RAY_AUTH_MODE": "disabled",
            "RAY_raylet_start_wait_time_s": str(SETUP_SECONDS),
            **(TOOLS[self.tool].tuned_environment if self.tuned else {}),
        }

    def start(self, workers):
        """Starts the scheduler and the workers for a new client, and waits until all are attached."""
        is_tuned_ray = self.tool == "ray" and self.tuned
        if is_tuned_ray:
            self.start_process("redis", Ray.redis_command)
            wait_until(lambda: is_listening(REDIS_PORT), "Redis to listen")

        self.start_scheduler()
        node_commands = [self.processes[-1]]
        wait_until(lambda: is_listening(PORT), "the scheduler to listen")
        if is_tuned_ray:
            self.start_process("node", Ray.client_node_command)
            node_commands.append(self.processes[-1])
        for _ in range(workers):
            self.add_worker()

        if self.tool == "ray":
            # A command exits once its node is complete. Until then, the client might attach to a worker's node.
            for command in node_commands:
                command.wait(SETUP_SECONDS)
        self.call("connect", self.tuned)
        self.wait_for_workers()

    def wait_for_workers(self):
        count = len(self.workers)
        wait_until(lambda: self.call("count_workers") == count, f"{count} workers to attach", pause=0.05)

    def ensure_workers(self, workers, tuned=False):
        """Ensures that this many workers are attached and warmed up. It reuses a cluster that can grow."""
        if not self.workers or len(self.workers) > workers or tuned != self.tuned:
            self.start_client(tuned)
            self.start(workers)
        elif len(self.workers) < workers:
            while len(self.workers) < workers:
                self.add_worker()
            self.wait_for_workers()
        else:
            return
        self.warm_up()

    def warm_up(self, keep_warm=False):
        """Repeats a small job until every worker takes part in it."""

        def has_used_every_worker():
            call_log = CallLog(self.folder / "warm-up")
            self.run(Job(3 * len(self.workers), 0.1, call_log=str(call_log.path), keep_warm=keep_warm))
            return len({pid for _, pid in call_log.entries("end")}) >= len(self.workers)

        wait_until(has_used_every_worker, "every worker to run a task")

    def call(self, method, *arguments):
        self.connection.send((method, arguments))
        return self.receive(SETUP_SECONDS)[0]

    def receive(self, limit):
        """Returns the client's next result, and the seconds that the client needed for it."""
        if not self.connection.poll(max(limit, 0)):
            raise TimeoutError("the client has not answered in time")
        try:
            result, seconds, error = self.connection.recv()
        except (EOFError, ConnectionError):
            raise ClientFailed("the client's process has exited") from None
        if error:
            raise ClientFailed(error)
        return result, seconds

    def submit(self, job, method="run"):
        self.connection.send((method, (job,)))

    def has_response(self):
        return self.connection.poll()

    def wait_and_check_results(self, job, limit):
        """Checks every result of the submitted job, and returns the seconds from submission to the last."""
        results, seconds = self.receive(limit)
        check_results(job, results)
        return seconds

    def run(self, job, method="run"):
        self.submit(job, method)
        return self.wait_and_check_results(job, SETUP_SECONDS)

    def log_tails(self):
        return {log.name: log.read_text(errors="replace")[-2000:] for log in self.folder.glob("*.log")}

    def stop(self):
        if self.cgroup:
            self.cgroup.remove()
        for process in self.processes:
            process.kill()  # in case it had not yet entered its cgroup
            process.wait()
        if self.connection:
            self.connection.close()
        shutil.rmtree(self.folder, ignore_errors=True)
        self.cgroup = self.scheduler = self.connection = None
        self.workers, self.processes = [], []
