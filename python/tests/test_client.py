"""The same lines on this machine, on a cluster without a shared disk, and over ssh."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import cloudpickle
import pytest

import millrace as mill
from millrace import _program

LINES = """
import pathlib
pathlib.Path("helper").mkdir()
pathlib.Path("helper/n").write_text("6")
code = "def invert(n): return int(open(__path__[0] + '/n').read()) // n"
pathlib.Path("helper/__init__.py").write_text(code)
pathlib.Path("in.csv").write_text("n\\n1\\n2\\n0\\n3\\n")
import helper

results = client.map(lambda n: helper.invert(n), [1, 2, 0, 3], max_bad=1, retries=0)
assert list(results) == [6, 3, 2]
assert results.bad[0].input == 0

inverted = client.read("in.csv").map(lambda record: {"m": helper.invert(record["n"])})
run = inverted.sql("SELECT sum(m) AS total FROM input").write("out.csv", max_bad=1, retries=0)
assert pathlib.Path("out.csv").read_text() == "total\\n11\\n"
assert run.bad[0].input == {"n": 0}, run.bad

kept = client.read("in.csv").filter(lambda record: record["n"]).materialize()
joined = kept.join(client.read("in.csv").filter("n > 1"), "n").union(client.read("in.csv"))
assert sorted(record["n"] for record in joined) == [0, 1, 2, 2, 3, 3]
files = client.read("in.csv", format="files").filter(lambda file: file["size"])
assert list(files.map(lambda file: {"start": file["content"][:1]})) == [{"start": b"n"}]
"""

DISTRUST = """
import pickle, unittest
with unittest.TestCase().assertRaisesRegex(pickle.UnpicklingError, "trust=True"):
    list(client.map(lambda n: slice(n), [1]))
"""


@pytest.mark.parametrize("client", ["mill", "mill.connect({!r}, upload=True)"])
@pytest.mark.costly
def test_same_script_runs_on_every_client(client, cluster, tmp_path):
    script = tmp_path / "lines.py"
    script.write_text(f"import millrace as mill\nclient = {client.format(cluster.server)}{LINES}")
    subprocess.run([sys.executable, script], cwd=tmp_path, check=True)


def test_same_script_runs_on_hosts_without_packages(tmp_path):
    hosts = Path(__file__).resolve().parents[2] / "scripts/hosts/ssh-try"
    probe = "/usr/bin/python3 -c 'from types import NoneType' && ls /usr/sbin/sshd && unshare -mn nft -v"
    if subprocess.run(probe, shell=True, capture_output=True).returncode:
        pytest.skip("needs root, sshd, nftables and a system Python of 3.10 or later")
    files = tmp_path / "files"
    for package in (mill, cloudpickle):
        shutil.copytree(Path(package.__file__).parent, files / "site-packages" / package.__name__)
    script = f"import millrace as mill\nclient = mill.ssh(['node1', 'node2']){LINES}{DISTRUST}"
    (files / "lines.py").write_text(script)
    command = """cp -r "$0"/* /home && cp "$1" /home/millrace && chmod -R a+rX /home/[lms]* &&
        mv /home/lines.py /home/try &&
        ./on head env MILLRACE_PROGRAM=/home/millrace PYTHONPATH=/home/site-packages python3 lines.py"""
    program = os.path.abspath(_program.find())
    try:
        subprocess.run([hosts, tmp_path / "hosts", "sh", "-c", command, files, program], check=True)
    finally:
        shutil.rmtree(tmp_path / "hosts")  # it has three copies of the binary


def test_local_job_rejects_ssh_option():
    with pytest.raises(TypeError, match=r"mill\.ssh"):
        list(mill.map(abs, [1], ssh="node1"))


def test_vulnerable_pyarrow_version_is_rejected(monkeypatch):
    monkeypatch.setattr("pyarrow.__version__", "14.0.0")
    with pytest.raises(ImportError, match="pip install -U pyarrow"):
        mill.sql("SELECT 1").to_arrow()


def test_join_combines_local_table_with_worker_files(cluster, tmp_path):
    client, query = mill.connect(cluster.server), "SELECT name FROM input JOIN names USING (id)"
    tables = {"names": {"id": [1, 2], "name": ["one", "two"]}}
    for folder in (cluster.root, tmp_path):
        (folder / "ids.csv").write_text("id\n2\n")
    assert list(client.read(cluster.root / "ids.csv").sql(query, tables)) == [{"name": "two"}]
    assert list(client.sql("SELECT max(id) AS id FROM names", tables)) == [{"id": 2}]
    with pytest.raises(mill.JobError, match="upload=True"):
        list(client.read(tmp_path / "ids.csv").sql(query, tables))


def test_skipped_files_are_reported(tmp_path, capsys):
    for name in ("a.csv", "_b.csv"):
        (tmp_path / name).write_text("n\n1\n")
    assert list(mill.read(tmp_path)) == [{"n": 1}]
    assert "skipped" in capsys.readouterr().err


def test_unreachable_cluster_is_named_in_error():
    with pytest.raises(mill.JobError, match=r"no coordinator answers at 127\.0\.0\.1:1"):
        list(mill.connect("127.0.0.1:1").sql("SELECT 1"))
