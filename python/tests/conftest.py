"""A cluster of three processes, and settings that keep the tests away from the user's own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from millrace import _program


def until(condition: Callable[[], object]) -> None:
    """Waits for a change in another process."""
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def pytest_configure(config: pytest.Config) -> None:
    """Sets the environment. A fixture wouldn't apply to the examples in docstrings."""
    for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):
        folder = tempfile.TemporaryDirectory()
        config.add_cleanup(folder.cleanup)
        os.environ[name] = folder.name
    os.environ["MILLRACE_TEST_VERIFY"] = "1"  # run verifies its plans as a cluster would
    os.environ["PYTHONPATH"] = str(Path(_program.__file__).resolve().parent.parent)


@dataclass(frozen=True)
class Cluster:
    """A coordinator and two workers. Jobs can name only files below `root`."""

    server: str
    root: Path

    def ask(self, *command: str) -> Any:
        """Returns the JSON that a command prints."""
        arguments = [_program.find(), *command, "--json", "--server", self.server]
        return json.loads(subprocess.check_output(arguments))


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    home, root = tmp_path_factory.mktemp("cluster"), tmp_path_factory.mktemp("root")
    env = {**os.environ, "PATH": os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]}
    del env["PYTHONPATH"]
    with ExitStack() as stack:

        def start(*arguments: str) -> Any:
            command = [_program.find(), *arguments, "--gossip=127.0.0.1:0", "--json", "--log=error"]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, cwd=home, env=env)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout
            return json.loads(process.stdout.readline())

        addresses = start("coordinator", "--listen=127.0.0.1:0", "--store=store")
        flags = [f"--data-root={root}", f"--temp-dir={home}", "--allow-command=python3", "--slots=1"]
        flags += [f"--allow-read={prefix}" for prefix in (sys.prefix, sys.base_prefix)]
        flags += ["--allow-env=MARK", "--allow-env=PYTHONPATH"]
        for name in ("first", "second"):
            start("worker", f"--name={name}", f"--join={addresses['gossip']}", *flags)
        started = Cluster(addresses["listen"], root)
        until(lambda: str(started.ask("workers")).count("WORKER_STATE_READY") == 2)
        yield started
