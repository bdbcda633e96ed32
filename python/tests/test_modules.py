"""Functions in files, as the command line names them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from millrace import _program

LIBRARY = """
import asyncio, functools, os
arrived = []

async def ask(line):
    arrived.append(asyncio.get_running_loop().create_future())
    for future in arrived if len(arrived) == 64 else ():
        future.set_result(None)
    await asyncio.wait_for(arrived[-1], 60)
    return str(os.getpid())

def make():
    return functools.partial(ask)
"""


@pytest.fixture
def run(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(how, files, *flags):
        for name, text in files.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(text)
        if how == "submit":
            flags += "--upload", "--wait", "--server", request.getfixturevalue("cluster").server
        else:
            flags += (f"--python-interpreter={sys.executable}",)
        command = [_program.find(), how, "in.txt", "--output-format=lines", "--retries=0", *flags]
        return subprocess.check_output(command, text=True).split()

    return run


@pytest.mark.parametrize("how", ["run", "submit"])
@pytest.mark.parametrize("text", ["from lib import ask", "import lib\nask = lib.make()"])
@pytest.mark.costly
def test_an_imported_coroutine_makes_64_calls_at_once_in_one_process(run, how, text):
    pids = run(how, {"in.txt": "a\n" * 64, "lib.py": LIBRARY, "job.py": text}, "--python=job.py:ask", "-j64")
    assert pids == [pids[0]] * 64


@pytest.mark.parametrize(
    ("how", "name"), [("run", "pkg/sub/job.py"), ("run", "pkg"), ("submit", "pkg.sub.job")]
)
def test_a_module_of_a_package_is_loaded_once(run, how, name):
    files = {
        "in.txt": "a\n",
        "pkg/__init__.py": "from .sub.job import f",
        "pkg/util.py": "loads = []",
        "pkg/sub/near.py": "from ..util import loads",
        "pkg/sub/job.py": "from .near import loads\nloads.append(__name__)\ndef f(_): return loads",
    }
    assert run(how, files, f"--python={name}:f") == ["pkg.sub.job"]


def test_a_stream_calls_an_imported_coroutine_in_one_process(run):
    library = "import asyncio, os\nasync def ask(_): return await asyncio.sleep(0.05, str(os.getpid()))"
    files = {"in.txt": "a\n" * 200, "lib.py": library, "job.py": "from lib import ask"}
    pids = run("run", files, "--python=job.py:ask", "-j64", "--follow", "--dry-run", "--columns=line VARCHAR")
    assert pids == [pids[0]] * 200
