"""The caller's packages reach workers that can't see them, as real files."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

RULES = """
import importlib.resources, os
def files(_):
    return sorted(set(os.listdir(os.path.dirname(__file__))) - {"__pycache__"})
def read(name):
    return (importlib.resources.files("rules") / name).read_text()
def folder(_):
    return os.getcwd()
"""


@pytest.fixture
def run(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkdir("rules")
    for name, text in {"__init__.py": RULES, "en.txt": "spam", ".env": "secret"}.items():
        Path("rules", name).write_text(text)

    def run(lines):
        script = f"import millrace as mill, os, rules\nclient = mill.connect({cluster.server!r})\n{lines}"
        done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done

    return run


def test_a_package_arrives_with_its_data_and_without_secrets(run):
    run("""
results = client.map(rules.read, ["en.txt", ".env"], max_bad=1, retries=0)
assert list(results) == ["spam"]
assert f'File "{rules.__file__}"' in results.bad[0].trace
assert "/uploads-" not in list(client.map(rules.folder, [1]))[0]
""")


def test_the_copy_precedes_an_installed_package(run, cluster, tmp_path):
    installed = cluster.root / tmp_path.name
    installed.mkdir()
    (installed / "rules.py").write_text("def read(_): return 'old'")
    done = run(f"print(*client.map(rules.read, ['en.txt'], env=dict(PYTHONPATH={str(installed)!r})))")
    assert done.stdout == "spam\n"


def test_a_named_pipe_is_not_read_as_a_module(run):
    os.mkfifo("rules/pipe.py")
    assert 'pipe.py" is not sent' in run("list(client.map(rules.folder, [1]))").stderr


def test_omitted_data_is_reported_and_can_be_named(run):
    Path("outside").touch()
    for name in ("named", "other"):
        os.symlink("../outside", f"rules/{name}")
    done = run("print(*client.map(rules.files, [1], upload_file='rules/named'))")
    assert done.stdout == "['__init__.py', 'en.txt', 'named']\n"
    assert 'rules/other" is not sent' in done.stderr and "named" not in done.stderr


@pytest.mark.parametrize(("module", "folder"), [("plain", "parent"), ("rules.deep", "parents[1]")])
def test_data_beside_the_modules_is_reported_and_can_be_named(run, module, folder):
    Path("en.txt").touch()
    source = f"import pathlib\ndef f(glob): return len([*pathlib.Path(__file__).{folder}.glob(glob)])"
    Path(module.replace(".", "/") + ".py").write_text(source)
    script = f"import {module} as m\nprint(*client.map(m.f, ['*.txt'], %s))"
    assert "through __file__" in run(script % "").stderr
    done = run(script % "upload_file='en.txt'")
    assert done.stdout == "1\n" and "not sent" not in done.stderr


def test_imports_are_followed_into_linked_packages_and_used_folders_only(run):
    files = {"lib/__init__.py": "import logs\nfrom used import m", "used/m.py": "", "logs/keys.py": ""}
    for name, text in files.items():
        Path(name).parent.mkdir()
        Path(name).write_text(text)
    os.symlink("../lib", "rules/linked")
    os.symlink("../rules", "lib/cycle")
    done = run("print(*client.map(lambda up: sorted(os.listdir(rules.__path__[0] + up)), ['/..']))")
    assert done.stdout == "['rules', 'used']\n"


def test_a_package_with_compiled_code_is_reported(run):
    Path("rules/fast.so").touch()
    done = run("def f(n):\n    if not n: import rules\nlist(client.map(f, [1]))")
    assert "rules is not sent to the workers" in done.stderr


def test_actions_share_a_kept_model_until_its_data_changes(run, cluster):
    done = run(f"""
log = {str(cluster.root / os.urandom(8).hex())!r}
class Model:
    def __init__(self):
        with open(log, "a") as file:
            file.write("x")
    def __call__(self, record):
        return dict(word=rules.read("en.txt"))
data = mill.connect({cluster.server!r}, keep_warm=600).range(1).map(Model)
assert data.take(3) == data.take_all() == [dict(word="spam")] and data.count() == 1
assert len(data.to_pandas()) == 1
assert os.path.getsize(log) <= 2  # the cluster has two workers
with open("rules/en.txt", "w") as file:
    file.write("eggs")
assert data.take(3) == [dict(word="eggs")]
""")
    assert "reused a process" in done.stderr
