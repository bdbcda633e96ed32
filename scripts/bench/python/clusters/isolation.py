"""The network namespace and the cgroups that contain every process of the benchmark."""

import contextlib
import ctypes
import os
import signal
import subprocess
import time
from pathlib import Path

CLONE_NEWNET = 0x40000000
STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
EXIT_SECONDS = 60  # how long killed processes may take to disappear


def isolate_network():
    """Leaves this process and its children only a private loopback, since the clusters run anyone's code."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def exit_on_signals():
    """Turns the first signal to stop into SystemExit, and ignores later ones so that the cleanup finishes."""

    def stop(number, frame):
        for other in STOP_SIGNALS:
            signal.signal(other, signal.SIG_IGN)
        raise SystemExit(128 + number)

    for number in STOP_SIGNALS:
        signal.signal(number, stop)


def own_cgroup():
    """Returns this process's cgroup in the hierarchy that counts CPU time, which may be v1 or v2."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    memberships = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for filesystem, controller in ("cgroup", "cpuacct"), ("cgroup2", ""):
        for _, mount, kind, options, *_ in mounts:
            if kind == filesystem and (not controller or controller in options.split(",")):
                path = next(path for _, names, path in memberships if controller in names.split(","))
                # A container may mount its own cgroup as the root, and still see the host's path.
                return Cgroup(Path(mount + path) if Path(mount + path).exists() else Path(mount))
    raise OSError("no cgroup hierarchy counts CPU time; mount cgroup2, or cgroup with cpuacct")


class Cgroup:
    """A tree of processes. Unlike a process group, it also contains daemons and orphans."""

    def __init__(self, path):
        self.path = path

    def create_child(self, name):
        (self.path / name).mkdir()
        return Cgroup(self.path / name)

    def start(self, command, **options):
        """Starts a command that enters the cgroup before it can fork."""
        enter = ["sh", "-ec", 'echo $$ >"$0"; exec "$@"', self.path / "cgroup.procs"]
        return subprocess.Popen([*enter, *command], start_new_session=True, **options)

    def pids(self):
        return {int(pid) for file in self.path.rglob("cgroup.procs") for pid in file.read_text().split()}

    def cpu_seconds(self):
        """Returns the CPU time of all processes, including those that have exited."""
        if (usage := self.path / "cpuacct.usage").exists():
            return int(usage.read_text()) / 1e9
        counters = dict(line.split() for line in (self.path / "cpu.stat").read_text().splitlines())
        return int(counters["usage_usec"]) / 1e6

    def pss_bytes(self):
        """Returns the proportional set size, in which processes split the cost of the pages they share."""
        total = 0
        for pid in self.pids():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
                total += sum(1024 * int(line.split()[1]) for line in lines if line.startswith("Pss:"))
        return total

    def freeze(self):
        stopped = set()
        while running := self.pids() - stopped:
            send_signal(running, signal.SIGSTOP)
            stopped |= running

    def kill(self):
        """Kills all processes. It freezes them first, so that no parent can report or replace its child."""
        self.freeze()
        deadline = time.monotonic() + EXIT_SECONDS
        while pids := self.pids():
            if time.monotonic() > deadline:
                raise TimeoutError(f"the processes {sorted(pids)} have survived SIGKILL")
            send_signal(pids, signal.SIGKILL)
            time.sleep(0.01)

    def remove(self):
        """Kills all processes, and removes this cgroup and those below it."""
        self.kill()
        for folder, _, _ in os.walk(self.path, topdown=False):
            os.rmdir(folder)


def send_signal(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
