"""The option requirements=. Go's tests cover the installation itself."""

from __future__ import annotations

import shutil
import sys
import sysconfig

import pytest

import millrace as mill


@pytest.mark.skipif(not shutil.which("uv"), reason="uv is not installed")
def test_requirements_come_after_own_modules_and_before_installed_ones(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.syspath_prepend(tmp_path)
    file = tmp_path / "requirements.txt"
    file.write_text("--no-index")
    [(path, required)] = mill.map(lambda _: (sys.path, sysconfig.get_path("purelib")), [1], requirements=file)
    assert path.index(str(tmp_path)) < path.index(required) < path.index(sysconfig.get_path("purelib"))


def test_a_query_ignores_requirements():
    assert list(mill.sql("SELECT 1 AS n", requirements="absent.txt")) == [{"n": 1}]
