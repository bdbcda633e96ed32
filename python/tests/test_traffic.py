"""The bytes that a job moves between the processes of a cluster."""

from __future__ import annotations

import importlib
import json
import os
import random
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from threading import Thread

import pytest

import millrace as mill
from millrace import _program


class Relay:
    """Forwards connections from the port of `front` to that of `back`, and records the size of each piece."""

    def __init__(self, stack: ExitStack) -> None:
        self.sizes: list[int] = []
        self.front, self.back = (stack.enter_context(socket.socket()) for _ in range(2))
        for end in self.front, self.back:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a server can share the reserved port
            end.bind(("127.0.0.1", 0))

    def start(self) -> None:
        self.front.listen()
        Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError), ExitStack() as stack:
            while True:
                near = stack.enter_context(self.front.accept()[0])
                far = stack.enter_context(socket.create_connection(self.back.getsockname()))
                for pair in (near, far), (far, near):
                    pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while piece := source.recv(1 << 16):
                self.sizes.append(len(piece))
                sink.sendall(piece)
            sink.shutdown(socket.SHUT_WR)


def address(end: socket.socket) -> str:
    return f"127.0.0.1:{end.getsockname()[1]}"


@pytest.fixture
def relay(tmp_path_factory):
    """The only way to a coordinator, which has one worker with one slot."""
    home = tmp_path_factory.mktemp("cluster")
    env = {**os.environ, "PATH": os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]}
    with ExitStack() as stack:

        def start(*arguments):
            command = [_program.find(), *arguments, "--gossip=127.0.0.1:0", "--json", "--log=error"]
            process = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, cwd=home, env=env)
            )
            stack.callback(process.kill)
            return json.loads(process.stdout.readline())

        relay = Relay(stack)
        ports = [f"--listen={address(relay.back)}", f"--advertise={address(relay.front)}"]
        coordinator = start("coordinator", "--store=store", *ports)
        relay.start()
        flags = [f"--allow-read={prefix}" for prefix in (sys.prefix, sys.base_prefix)]
        start("worker", f"--join={coordinator['gossip']}", "--slots=1", "--allow-command=python3", *flags)
        yield relay


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares a reserved port")
def test_a_chain_sends_its_code_once_for_each_step(relay, tmp_path, monkeypatch):
    (tmp_path / "big.py").write_text(f"T = {random.Random(1).randbytes(100_000).hex()!r}\ndef f(r): return r")
    monkeypatch.syspath_prepend(tmp_path)
    function = importlib.import_module("big").f
    one = mill.connect(address(relay.front)).range(300).map(function)
    moved = []
    for dataset in one, one.map(function):
        relay.sizes.clear()
        assert len(list(dataset)) == 300
        moved.append(sum(relay.sizes))
    assert moved[0] > 500_000  # the submission, the planning and the step
    assert moved[1] <= 2.5 * moved[0]
