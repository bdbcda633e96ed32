"""`call` on real clusters: failovers, rolling deploys, logins and bans."""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, nullcontext

import pytest
from conftest import until

import millrace as mill
from millrace import _program

FUNCTIONS = """
def square(n: int):
    if n < 0:
        raise ValueError("negative")
    return {"square": n * n, "version": VERSION}

def reverse(data: bytes) -> bytes:
    return data[::-1]

def repeat(text: str) -> str:
    return text * 10_000
"""


class Processes:
    """Starts the coordinators and the workers of one cluster."""

    def __init__(self, stack, folder):
        self._stack, self.folder = stack, folder
        self.flags = []  # for every command
        self.coordinators, self.servers, self._gossip = [], [], []

    def _start(self, *arguments):
        env = {**os.environ, "PATH": os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]}
        command = [_program.find(), *arguments, "--gossip=127.0.0.1:0", "--json", "--log=error"]
        command += [f"--join={address}" for address in self._gossip]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, cwd=self.folder, env=env)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process, json.loads(process.stdout.readline())

    def run(self, *arguments):
        command = [_program.find(), *arguments, *self.flags, f"--server={','.join(self.servers)}"]
        return subprocess.check_output(command, text=True)

    def start_coordinator(self, *flags):
        process, found = self._start(
            "coordinator", "--listen=127.0.0.1:0", "--store=store", *self.flags, *flags
        )
        self.coordinators.append(process)
        self.servers.append(found["listen"])
        self._gossip.append(found["gossip"])
        self.run("list")  # waits for a leader

    def start_worker(self, version, *flags):
        (self.folder / f"{version}.py").write_text(f"VERSION = {version!r}{FUNCTIONS}")
        flags += tuple(f"--function={name}={version}:{name}" for name in ("square", "reverse", "repeat"))
        process, _ = self._start("worker", f"--name={version}", "--sandbox=off", *flags)
        until(lambda: version in self.run("workers"))
        return process


@pytest.fixture
def processes(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with ExitStack() as stack:
        yield Processes(stack, tmp_path)


@contextmanager
def traffic(client):
    """Checks calls from a thread and from asyncio tasks. It yields a function that waits for new answers."""
    numbers, stop = itertools.count(), threading.Event()
    latest = {}  # the last number and version of each caller

    def record(caller, n, values):
        assert [value["square"] for value in values] == [n * n]
        latest[caller] = n, values[0]["version"]

    def call_blocking():
        while not stop.wait(0.01):
            record("thread", n := next(numbers), client.call("square", [n]))

    async def call_async(task):
        while not stop.is_set():
            record(task, n := next(numbers), await client.aio.call("square", [n]))
            await asyncio.sleep(0.01)

    async def gather():
        await asyncio.gather(*map(call_async, range(4)))

    def await_answers(version):
        def has_answers():
            for caller in callers:
                assert not caller.done(), caller.result()
            return sum(n > first and served == version for n, served in list(latest.values())) == 5

        first = next(numbers)
        until(has_answers)

    pool = concurrent.futures.ThreadPoolExecutor()
    callers = pool.submit(call_blocking), pool.submit(asyncio.run, gather())
    try:
        yield await_answers
    finally:
        stop.set()
        pool.shutdown(wait=False)
    for caller in callers:
        caller.result()


def test_values_and_failures(processes):
    processes.start_coordinator()
    processes.start_worker("v1")
    client = mill.connect(processes.servers)

    value, error = client.call("square", [3, -1], return_exceptions=True)
    assert value == {"square": 9, "version": "v1"}
    assert error.input == -1
    assert 'raise ValueError("negative")' in error.trace
    assert client.call("reverse", [b"\xff\n\x00", b""]) == [b"\x00\n\xff", b""]
    with pytest.raises(mill.JobError, match="square") as raised:
        client.call("sqare", [1])
    assert raised.value.code == "NOT_FOUND"

    # The values take several responses, and the last one fits into none.
    texts = [str(n) for n in range(400)]
    *values, error = client.call("repeat", [*texts, 400 * "x"], return_exceptions=True)
    assert values == [text * 10_000 for text in texts]
    assert "4000000 bytes" in str(error)


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.costly
def test_calls_survive_a_failover(processes, fault):
    processes.start_coordinator()
    processes.start_coordinator()
    processes.start_worker("v1")
    with traffic(mill.connect(processes.servers)) as await_answers:
        await_answers("v1")
        processes.coordinators[0].send_signal(fault)
        await_answers("v1")


@pytest.mark.costly
def test_calls_survive_a_rolling_deploy(processes):
    processes.start_coordinator()
    processes.start_coordinator()
    old = processes.start_worker("v1")
    with traffic(mill.connect(processes.servers)) as await_answers:
        await_answers("v1")
        old.terminate()
        old.wait()
        processes.start_worker("v2")
        await_answers("v2")
        processes.coordinators[0].terminate()
        processes.coordinators[0].wait()
        await_answers("v2")


@pytest.fixture
def login(processes, tmp_path):
    """Starts a cluster with TLS, logs in as anna, and returns the file with her key and certificate."""
    subprocess.run([_program.find(), "admin", "certs", tmp_path / "pki"], check=True)
    processes.flags = [f"--pki={tmp_path / 'pki'}"]
    processes.start_coordinator("--share-store")
    (tmp_path / "worker.token").write_text(processes.run("admin", "token", "create", "--role=worker"))
    processes.start_worker("v1", "--token=worker.token")
    token = processes.run("admin", "token", "create", "--name=anna", "--role=client").strip()
    subprocess.run([_program.find(), "login", token, f"--server={processes.servers[0]}"], check=True)
    return tmp_path / "state/millrace/login/own.pem"


@pytest.mark.parametrize("is_busy", [True, False], ids=["busy", "idle"])
@pytest.mark.costly
def test_login_is_renewed(login, tmp_path, is_busy):
    # A coordinator issues certificates for at least an hour, so replace the login's with a shorter one.
    pki, seconds = tmp_path / "pki", 18
    flags = ["--name=anna", "--role=client", f"--valid={seconds}s"]
    subprocess.run([_program.find(), "admin", "certs", pki, *flags], check=True)
    expired_at = time.monotonic() + seconds + 1
    login.write_text(short := (pki / "anna.key").read_text() + (pki / "anna.crt").read_text())

    client = mill.connect()
    assert client.call("reverse", [b"ab"]) == [b"ba"]
    with traffic(client) if is_busy else nullcontext():
        until(lambda: time.monotonic() > expired_at)
    assert login.read_text() != short
    assert asyncio.run(client.aio.call("reverse", [b"ab"])) == [b"ba"]  # on a new connection


@pytest.mark.costly
def test_banned_name_gets_an_error(processes, login):
    client = mill.connect()
    assert client.call("reverse", [b"ab"]) == [b"ba"]
    processes.run("admin", "ban", "anna")
    for banned in client, mill.connect():
        with pytest.raises(mill.JobError, match="banned") as raised:
            until(lambda client=banned: not client.call("reverse", [b"ab"]))
        assert raised.value.code == "FORBIDDEN"
