"""Functions on their way to workers."""

from __future__ import annotations

import asyncio
import functools
import os
import subprocess
import sys
import threading
import zlib

import pytest

import millrace as mill
from millrace import _loader, _program
from millrace._function import Function
from millrace._pack import pack

SCRIPT = """
import functools, sys
import millrace as mill
import shop.prices

@functools.cache
def factorial(n):
    return n * factorial(n - 1) if n else 1

class Model:
    def __init__(self, base):
        self.base = base
    @functools.cached_property
    def doubled(self):
        return 2 * self.base
    def __call__(self, n):
        import late
        if n < 0:
            raise mill.BadRecord("negative")
        return shop.prices.share(n), self.doubled, factorial(n), late.NAME, mill.cpus()

client = mill.connect(sys.argv[1]) if sys.argv[1] else mill
results = client.map(Model, [4, 0, -1], args=[5], cpus=1, max_bad=2, retries=0)
assert list(results) == [(3, 10, 24, "late", 1)]
bad = {bad.input: bad for bad in results.bad}
assert "return TOTAL // n" in bad[0].trace and "return shop.prices.share(n)" in bad[0].trace, bad[0].trace
assert "negative" in bad[-1].error
"""


@pytest.fixture(params=["local", "cluster"])
def server(request):
    return request.getfixturevalue("cluster").server if request.param == "cluster" else ""


def test_a_script_and_the_modules_beside_it(server, tmp_path):
    (tmp_path / "shop").mkdir()
    for name, text in {
        "script.py": SCRIPT,
        "shop/prices.py": "from .totals import TOTAL\ndef share(n):\n    return TOTAL // n",
        "shop/totals.py": "from indirect import TOTAL",
        "indirect.py": "TOTAL = 12",
        "late.py": "NAME = 'late'",
    }.items():
        (tmp_path / name).write_text(text)
    subprocess.run([sys.executable, tmp_path / "script.py", server], cwd="/", check=True)


def test_a_large_variable_arrives_and_is_named(server):
    offset, weights = 1, os.urandom(11_000_000)
    client = mill.connect(server) if server else mill
    with pytest.warns(UserWarning, match="11 MB .* the variable `weights`") as caught:
        records = list(client.sql("SELECT 1").map(lambda _: {"sum": offset + zlib.crc32(weights)}))
    assert records == [{"sum": 1 + zlib.crc32(weights)}]
    assert caught[0].filename == __file__


def test_a_function_reads_uploaded_files_and_tables(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "model").write_text("abc")
    query = mill.connect(cluster.server, upload_file="model").sql("SELECT 1", {"names": {"id": [7]}})
    records = query.map(lambda _: {"size": os.path.getsize("model"), **mill.table("names")[0]})
    assert list(records) == [{"size": 3, "id": 7}]


def test_an_unpicklable_value_names_its_variable():
    fine, state = 1, {"count": 0, "lock": threading.Lock()}

    def helper(n):
        return helper(n - fine) if n else state

    class Model:
        def __call__(self, n):
            return helper(n)

    for function in (lambda n: helper(n), Model, Model(), Model().__call__, functools.partial(helper)):
        with pytest.raises(TypeError, match=r"the variable `state\['lock'\]` of helper .*_thread.lock"):
            list(mill.map(function, [1]))
    with pytest.raises(TypeError, match=r"`kwargs\['key'\]`"):
        list(mill.map(sorted, [1], kwargs={"key": state["lock"]}))


def test_a_trace_has_the_lines_of_a_notebook_cell():
    pytest.importorskip("IPython")
    script = """
from IPython import InteractiveShell
shell = InteractiveShell.instance()
shell.run_cell("import millrace as mill\\ndef invert(n):\\n    return 1 / n")
shell.run_cell("results = mill.map(invert, [0, 1], max_bad=1, retries=0); list(results)")
print(shell.user_ns["results"].bad[0].trace)
"""
    assert "line 3, in invert\n    return 1 / n" in subprocess.check_output(
        [sys.executable, "-c", script], text=True
    )


def test_pack_includes_only_source_lines_of_the_function():
    sources = pack("f", lambda: 1, (), {}, ()).sources
    assert sources[__file__].strip() == 'sources = pack("f", lambda: 1, (), {}, ()).sources'


def test_async_functions_run_in_event_loop_on_workers_and_locally():
    class Client:
        def __init__(self, add):
            self.loop, self.add = asyncio.get_running_loop(), add

        async def __call__(self, n):
            assert asyncio.get_running_loop() is self.loop
            return n + self.add

    async def total(a, b, c):
        return a + b + c

    async def in_a_notebook(call):
        return call(1)

    for function in (Client, functools.partial(total, 0)):
        assert list(mill.map(function, [1], args=[2])) == [3]
        call = Function(function, [2]).local()
        assert call(1) == asyncio.run(in_a_notebook(call)) == 3


def test_a_class_without_call_is_a_function():
    assert list(mill.map(int, ["7"])) == [7]


def test_python_version_mismatch_is_rejected(cluster, monkeypatch):
    monkeypatch.setattr(_loader, "python_version", lambda: "cpython 3.2")
    with pytest.raises(mill.JobError, match=rf"has cpython 3.2, but .* is cpython 3.{sys.version_info[1]}"):
        list(mill.connect(cluster.server).map(lambda n: n, [1]))


@pytest.mark.parametrize("folder", ["site-packages", "target"])
def test_a_missing_package_is_named_with_its_worker(cluster, tmp_path, monkeypatch, folder):
    (tmp_path / folder / "a.dist-info").mkdir(parents=True)
    (tmp_path / folder / "a.dist-info/RECORD").write_text("only_here.py,,\n" * (folder == "target"))
    (tmp_path / folder / "only_here.py").touch()
    monkeypatch.syspath_prepend(tmp_path / folder)
    sys.modules.pop("only_here", None)
    import only_here

    with pytest.raises(mill.JobError, match="No module named 'only_here'") as caught:
        list(mill.connect(cluster.server).map(lambda _: only_here.__name__, [1]))
    caught.match(r"\b(first|second)\b")
    caught.match("--target")


FILE = """
import sys, millrace
from millrace import BadRecord, cpus, table

def f(line):
    assert cpus() and "millrace._client" not in sys.modules
    try:
        from millrace import Dataset
    except ImportError as error:
        assert not hasattr(millrace, "read")
        return str(error)
    assert millrace.BadRecord is BadRecord and millrace.table is table
    return Dataset.__name__
"""


@pytest.mark.parametrize("installed", [True, False])
def test_a_file_imports_millrace_with_and_without_the_package(installed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.py").write_text(FILE)
    (tmp_path / "millrace").mkdir()
    subprocess.run([sys.executable, "-c", "import job"], check=True)
    if not installed:
        monkeypatch.delenv("PYTHONPATH")
    command = [_program.find(), "run", "--python=job.py:f", f"--python-interpreter={sys.executable}", "-"]
    printed = subprocess.check_output(command, input="a\n", text=True)
    assert ("Dataset" if installed else "install pymillrace") in printed
