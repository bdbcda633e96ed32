"""What a key takes for the same function."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import signal
import subprocess
import sys

import pytest
from conftest import until

from millrace._function import Function
from millrace._identity import digest
from millrace._modules import collect_sources

CELL = """
import abc, collections, dataclasses, enum, functools, re, typing
import numpy

class Color(enum.Enum):
    RED = 10
    BLUE = 11

@dataclasses.dataclass(frozen=True)
class Rule:
    name: str
    words: frozenset = frozenset({"a", "b", "c", "12"})

class Base(abc.ABC, typing.Generic[typing.TypeVar("T")]):
    @property
    def limit(self):
        return 13

RULES = {Rule("x"), Rule("y"), Rule("14"), Color.RED}
VALUES = [numpy.array([15]), re.compile("16"), collections.deque([17]), collections.OrderedDict(a=18)]

class Words(set):
    pass

class Vectorizer:
    def __init__(self):
        self._stop_words_id = id(self)  # as in scikit-learn
        vars(self).update(dict.fromkeys({"s", "t", "u", "v"}, 24))

VALUES += [VALUES, Vectorizer(), Words({"k", "l", "m", "25"}), [{"a": 26}] * 500]

@functools.cache
def helper(n, add=19, *, more=20):
    return helper(n - 21) if n in {"p", "q", "r", "22"} else [VALUES for _ in RULES]

def adder(n):
    return lambda: n

class Model(Base):
    add = staticmethod(adder(23))
    def __call__(self, n):
        return helper(n) + super().limit
"""


def digest_of(cell):
    scope = {"__name__": "__main__"}
    exec(compile(cell, "<cell>", "exec", dont_inherit=True), scope)
    return digest(scope["Model"]).hex()


def test_identity_is_stable_across_runs():
    for seed in "12":
        script = f"# moved\n{CELL}\nfrom millrace._identity import digest\nprint(digest(Model).hex())"
        env = {**os.environ, "PYTHONHASHSEED": seed}
        assert subprocess.check_output(
            [sys.executable, "-c", script], env=env, text=True
        ).strip() == digest_of(CELL)


@pytest.mark.parametrize("number", range(10, 27))
def test_identity_covers_each_captured_value(number):
    assert digest_of(CELL.replace(str(number), "99")) != digest_of(CELL)


SCRIPT = """
import os, signal, sys
import millrace as mill
import helper

WORDS, FACTOR = {"a", "b", "c"}, int(sys.argv[1])

class Scale:
    def __call__(self, record):
        n = record["n"]
        if n == 150 and not os.path.exists("stuck"):
            open("stuck", "w").close()
            signal.pause()
        with open("calls", "a") as calls:
            print(n, file=calls)
        return {"n": helper.times(n, FACTOR) + len(WORDS)}

scaled = mill.read("in.csv").map(Scale, columns="n BIGINT")
scaled.write("out/", output_format="json", key="scaled", batch_records=10, slots=1)
"""


def test_keyed_job_resumes_after_kill_9(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    temp, helper, calls = tmp_path / "temp", tmp_path / "helper.py", tmp_path / "calls"
    temp.mkdir()
    monkeypatch.setenv("TMPDIR", str(temp))
    (tmp_path / "in.csv").write_text("n\n" + "".join(f"{n}\n" for n in range(200)))
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, "script.py"]

    helper.write_text("def times(a, b): return a * b")
    with subprocess.Popen([*command, "2"]) as caller:
        until(lambda: os.path.exists("stuck") or caller.poll() is not None)
        caller.kill()
    assert caller.returncode == -signal.SIGKILL
    until(lambda: not list(temp.glob("millrace-*")))
    calls.unlink()

    again = subprocess.run([*command, "2"], capture_output=True, text=True)
    assert again.returncode == 0 and "changed" not in again.stderr, again.stderr
    for result, factor in [("a", "2"), ("a * b", "3")]:
        helper.write_text(f"def times(a, b): return {result}")
        assert "changed" in subprocess.run([*command, factor], capture_output=True, text=True).stderr

    lines = [line for file in tmp_path.glob("out/part*") for line in file.read_text().splitlines()]
    assert sorted(json.loads(line)["n"] for line in lines) == [2 * n + 3 for n in range(200)]
    assert 50 <= len(calls.read_text().split()) < 200


def test_an_own_package_with_compiled_code_is_part_of_the_identity(tmp_path, monkeypatch):
    (tmp_path / "mixed").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    versions = set()
    for name, text in [("fast.so", "1"), ("fast.so", "2"), ("__init__.py", "3")]:
        (tmp_path / "mixed" / name).write_text(text)
        versions.add(Function(len)._version({"mixed"}))
    assert len(versions) == 3


@pytest.mark.parametrize(
    ("files", "listing", "listed", "is_own"),
    [
        ("kit/__init__.py kit/a.py", "kit-1.dist-info/RECORD", "kit/__init__.py kit/a.py", False),
        ("kit.py", "other_name-1.dist-info/RECORD", "kit.py", False),
        ("kit/a.py kit/b/c.py", "kit-1.dist-info/RECORD", "kit/a.py kit/b/c.py", False),
        ("kit/a.py kit/b/c.py", "kit_a-1.dist-info/RECORD", "kit/a.py", True),  # a shared namespace
        ("kit/__init__.py", "kits-1.dist-info/RECORD", "kits/__init__.py", True),  # beside a package from pip
        ("kit/__init__.py", "kit-1.dist-info/RECORD", "__editable__.kit-1.pth", True),
        ("kit/__init__.py", "kit.egg-info/SOURCES.txt", "kit/__init__.py", True),
    ],
)
def test_package_counts_as_installed_only_if_pip_copied_it(
    tmp_path, monkeypatch, files, listing, listed, is_own
):
    for name in [*files.split(), listing]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / listing).write_text("".join(f"{name},,\n" for name in listed.split()))
    monkeypatch.syspath_prepend(tmp_path)
    before = Function(len)._version({"kit"})
    assert (before != Function(len)._version(set())) == is_own
    assert ("kit" in collect_sources(["kit"])) == is_own


@pytest.mark.parametrize(
    ("name", "text", "is_own"),
    [("a.py", "n = 1", False), ("a.py", "n = 2", True), ("a.py", "n = 10", True), ("b.py", "", True)],
)
def test_edited_pip_package_counts_as_user_module(tmp_path, monkeypatch, name, text, is_own):
    digest = base64.urlsafe_b64encode(hashlib.sha256(b"n = 1").digest()).decode().rstrip("=")
    record = tmp_path / "kit-1.dist-info/RECORD"
    files = {"kit/__init__.py": "", "kit/a.py": "n = 1", f"kit/{name}": text}
    for path, content in {record: f"kit/__init__.py,,\nkit/a.py,sha256={digest},5\n", **files}.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(content)
    os.utime(record, (1, 1))
    monkeypatch.syspath_prepend(tmp_path)
    assert ("kit" in collect_sources(["kit"])) == is_own
