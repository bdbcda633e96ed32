"""A function behaves as under multiprocessing.Pool, or its caller is warned."""

from __future__ import annotations

import functools
import importlib
import os
import random
import subprocess
import sys
import threading

import numpy as np
import pytest

import millrace as mill
from millrace._pack import pack

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

SETTINGS = """
import os, random
random.seed(1)
LIMIT, COMPUTED = 1, os.sep
SIZE: int = 1
OPTIONS = {"a": 1}
OPTIONS_BUILT = {"a": 1}
OPTIONS_BUILT["b"] = 2
CACHE = {}
def read(n):
    CACHE[n] = SIZE, OPTIONS, OPTIONS_BUILT
    return random.random()
"""


@pytest.fixture
def settings(tmp_path, monkeypatch):
    """A module that was imported through a relative path, before a chdir."""
    (tmp_path / "settings.py").write_text(SETTINGS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend("")
    module = importlib.import_module("settings")
    monkeypatch.chdir("/")
    yield module
    del sys.modules["settings"]


def test_random_numbers_differ_between_processes(settings):
    settings.read(0)
    draws = [functools.partial(settings.read, 0), random.random, np.random.rand, random.SystemRandom().random]
    first, second = (next(mill.map(lambda _: [draw() for draw in draws], [0])) for _ in range(2))
    assert len({*first, *second}) == 8


@pytest.mark.parametrize("rng", [random.Random().randint, np.random.default_rng(), np.random.RandomState()])
def test_captured_random_generator_is_named_in_warning(rng):
    with pytest.warns(UserWarning, match="`rng` of <lambda> is a random generator"):
        pack("f", lambda: rng, (), {}, ())


def test_module_changes_are_named_in_warning(settings, tmp_path):
    settings.SIZE, settings.OPTIONS["a"], settings.NEW, settings.UNUSED = 5, 5, 5, 5
    with pytest.warns(UserWarning) as caught:
        mill.map(lambda _: settings.NEW, []).close()
    assert [str(w.message).split("`")[1] for w in caught] == [
        f"settings.{n}" for n in ("NEW", "OPTIONS", "SIZE")
    ]
    (tmp_path / "settings.py").write_text(SETTINGS.replace("return", "return 1 +"))
    with pytest.warns(UserWarning, match="settings.py has changed"):
        mill.map(settings.read, []).close()


def test_a_module_from_pip_gets_no_warning(settings, tmp_path):
    (tmp_path / "a.dist-info").mkdir()
    (tmp_path / "a.dist-info/RECORD").write_text("settings.py,,\n")
    settings.SIZE = 5
    mill.map(settings.read, []).close()


SCRIPT = """
import dataclasses, functools, multiprocessing, millrace, settings

@dataclasses.dataclass
class Point:
    x: int

@functools.singledispatch
def plain(value):
    return plain(Point(value))

@plain.register
def _(value: Point):
    return value.x * settings.COMPUTED

def main(method):
    with multiprocessing.get_context(method).Pool(1) as pool:
        return pool.map_async(plain, [1, Point(2)]).get(60)

settings.COMPUTED = "changed"
assert list(millrace.map(main, ["fork", "spawn", "forkserver"], retries=0)) == [["/", "//"]] * 3
"""


def test_a_pool_in_a_function_runs_the_definitions_of_the_script(settings, tmp_path):
    done = subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "`settings.COMPUTED` has changed" in done.stderr


def test_yielded_values_are_copied_before_mutation():
    def states(state):
        for state["n"] in range(3):
            yield state

    async def awaited(state):
        for each in states(state):
            yield each

    for function in (states, awaited):
        assert list(mill.map(function, [{}])) == [[{"n": 0}, {"n": 1}, {"n": 2}]]


def test_a_decorated_coroutine_has_one_process():
    async def ask(_):
        return os.getpid()

    assert len(set(mill.map(functools.wraps(ask)(lambda n: ask(n)), range(64), concurrency=64))) == 1


def test_a_call_is_not_repeated_for_the_type_of_its_result(tmp_path):
    def paid(_):
        with open(tmp_path / "calls", "a") as calls:
            calls.write("x")
        return threading.Lock()

    with pytest.raises(mill.JobError, match="can't be pickled"):
        list(mill.map(paid, range(50), concurrency=1, max_bad=50))
    assert (tmp_path / "calls").read_text() == "x"
