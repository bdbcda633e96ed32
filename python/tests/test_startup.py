"""What a worker has to start and import for a small job."""

from __future__ import annotations

import shlex
import subprocess
import sys

import pytest

import millrace as mill
from millrace import _program


@pytest.fixture
def starts(cluster, tmp_path):
    """A file to which each interpreter adds a line, if the file's folder is on its PYTHONPATH."""
    path = cluster.root / tmp_path.name / "starts"
    path.parent.mkdir()
    path.with_name("sitecustomize.py").write_text(f"print('start', file=open({str(path)!r}, 'a'))")
    return path


@pytest.mark.parametrize(
    ("module", "interpreters"),
    [("def f(x): return x", 1), ("f = eval('lambda x: x')", 2)],  # only running the second shows its kind
)
def test_submit_starts_one_interpreter_for_a_plain_function(cluster, starts, tmp_path, module, interpreters):
    (tmp_path / "f.py").write_text(module)
    flags = ["--wait", f"--server={cluster.server}", f"--env=PYTHONPATH={starts.parent}", "--python=f.py:f"]
    subprocess.run([_program.find(), "submit", *flags, ":::", "1"], cwd=tmp_path, check=True)
    assert starts.read_text() == "start\n" * interpreters


def test_map_starts_one_interpreter(cluster, starts):
    results = mill.connect(cluster.server).map(lambda n: n + 1, [1], env={"PYTHONPATH": str(starts.parent)})
    assert list(results) == [2]
    assert starts.read_text() == "start\n"


def test_a_plain_function_imports_no_slow_module(tmp_path):
    python = tmp_path / "python"  # with -S, because the .pth files of installed packages may import anything
    python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -S "$@"')
    python.chmod(0o700)
    slow = {"cloudpickle", "pickle", "typing", "re", "tokenize"}

    def inspect_process(_):
        imported = slow & set(sys.modules)
        import traceback

        return imported, traceback.extract_stack()[-1].line

    [(imported, line)] = mill.map(inspect_process, [1], python_interpreter=str(python))
    assert not imported
    assert line.startswith("return imported")
