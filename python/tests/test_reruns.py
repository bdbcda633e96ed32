"""The recipes of docs/guides/incremental.md pay for each call once, and messages lead to them."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import millrace as mill
from millrace import _program

ROOT = Path(__file__).resolve().parents[2]
GUIDE = "docs/guides/incremental.md"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "examples/reruns", tmp_path / "examples/reruns")
    monkeypatch.chdir(tmp_path)


def commands_with(word):
    """Returns the guide's millrace commands that contain a word."""
    lines = re.findall(r"(?m)^\$ millrace (.*)", (ROOT / GUIDE).read_text().replace("\\\n", ""))
    return [[_program.find(), *shlex.split(line)] for line in lines if word in line]


def count_calls(log, *commands):
    Path(log).write_text("")
    for command in commands:
        subprocess.run(command, check=True)
    return len(Path(log).read_text().splitlines())


@pytest.mark.costly
def test_memoized_function():
    command = commands_with("memoized.py")[0]

    def calls():
        count = count_calls("calls.log", command)
        rows = [(Path(r["path"]).name, r["vector"]) for r in mill.read("index.parquet")]
        assert sorted(rows) == sorted((p.name, [p.stat().st_size]) for p in Path("notes").iterdir())
        return count

    Path("notes").mkdir()
    for n in range(50):
        Path(f"notes/{n}.md").write_text(f"note {n}")
    assert calls() == 50
    Path("notes/7.md").write_text("corrected")
    assert calls() == 1
    Path("notes/0.md").rename("notes/last.md")
    Path("notes/8.md").unlink()
    assert calls() == 0


@pytest.mark.parametrize("language", ["sql", "python"])
@pytest.mark.costly
def test_anti_join(language):
    daily = [[sys.executable, "examples/reruns/locate.py"]]
    if language == "sql":
        create, *daily = commands_with("geocoded/")
        subprocess.run(create, check=True)

    def calls(people):
        Path("people.csv").write_text("id,address\n" + "".join(f"{n},{a}\n" for n, a in people))
        count = count_calls("lookups.log", *daily)
        rows = Path("located.csv").read_text().splitlines()[1:]
        assert sorted(rows) == sorted(f"{n},{a},{len(a) + 40.5}" for n, a in people)
        return count

    people = [(n, f"Mill Lane {n % 50}") for n in range(60)]
    assert calls(people) == 50
    people[7] = (7, "Old High Street")
    assert calls(people) == 1
    assert calls(people[::-1]) == 0
    assert calls(people[20:]) == 0


@pytest.mark.parametrize("step", ["--python=examples/reruns/geo.py:geocode", "--sql=FROM input"])
def test_advice_to_recompute_points_to_the_guide(step):
    def run(*flags):
        command = [_program.find(), "run", "--quiet", "--incremental", step, "people.csv", *flags]
        return subprocess.run(command, capture_output=True, text=True).stderr

    def check(advice, *flags):
        message = run(*flags)
        assert advice in message
        assert message.count(GUIDE) == step.startswith("--python"), message

    to_folder, to_file = ["-o", "out/"], ["-o", "out.csv", "--key", str(Path.cwd().name)]
    Path("people.csv").write_text("id,address\n1,Mill Lane\n")
    assert run(*to_folder) == run(*to_file) == ""
    Path("out.csv").write_text("edited\n")
    check("--overwrite", *to_file)  # the client refuses
    check("--overwrite", *to_folder, "--sql=SELECT address FROM input")  # the planner refuses
    Path("people.csv").write_text("id,address\n1,High Street\n")
    check("--if-changed replace", *to_folder)
    check("replacing", *to_folder, "--if-changed=replace")


def test_python_errors_point_to_the_guide():
    Path("in.csv").write_text("n\n1\n")
    data = mill.read("in.csv").map(lambda record: record)
    data.write("out/")
    with pytest.raises(mill.JobError, match=GUIDE):
        data.write("out/", incremental=True)
