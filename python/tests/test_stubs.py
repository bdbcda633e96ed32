"""The gRPC stubs in millrace.v1, and stubs that a user generates."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import millrace as mill
from millrace._modules import collect_sources
from millrace.v1 import job_pb2

PACKAGE = Path(mill.__file__).parents[1]
PROTO = Path(__file__).resolve().parents[2] / "proto"


def python(code, path=(PACKAGE,), without=()):
    """Returns all that some code prints in a new process, which can't import the modules in `without`."""
    code = f"import sys; sys.modules.update(dict.fromkeys({without!r}))\n{code}"
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, path))}
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True)
    return (done.stdout + done.stderr).strip()


@pytest.fixture
def own(tmp_path):
    """Returns a folder with a user's stubs: the messages, and a module that the package lacks."""
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}", f"--python_out={tmp_path}"]
    subprocess.run([*protoc, *PROTO.glob("millrace/v1/*.proto")], check=True)
    (tmp_path / "millrace/v1/job_service_connect.py").write_text("from . import job_service_pb2")
    return tmp_path


def test_one_import_gives_every_module():
    modules = {path.stem for path in PACKAGE.glob("millrace/v1/*_pb2*.py")}
    assert "job_service_pb2_grpc" in modules
    assert modules <= set(python("import millrace.v1; print(*vars(millrace.v1))").split())


def test_the_rest_of_the_package_needs_no_extra():
    assert python("import millrace; print(*millrace.map(abs, [-1]))", without=("grpc", "google")) == "1"


@pytest.mark.parametrize("missing", ["grpc", "google"])
def test_the_error_names_the_extra(missing):
    assert python("import millrace.v1.job_pb2", without=(missing,)).endswith("pip install 'pymillrace[grpc]'")


@pytest.mark.parametrize("own_first", [True, False])
def test_own_stubs_follow_the_order_of_the_path(own, own_first):
    path = [own, PACKAGE] if own_first else [PACKAGE, own]
    code = "import millrace.v1.job_service_connect; millrace.map; print(millrace.v1.job_pb2.__file__)"
    assert python(code, path, without=("grpc",)) == str(path[0].resolve() / "millrace/v1/job_pb2.py")


def test_stubs_are_sent_only_with_function_that_uses_them(cluster):
    assert not [name for name in collect_sources(["millrace"]) if "v1" in name]
    names = mill.connect(cluster.server).map(lambda name: job_pb2.JobSpec(name=name).name, ["a"])
    assert list(names) == ["a"]
