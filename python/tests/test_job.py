"""A job's errors, messages and progress, and that nothing outlives it."""

from __future__ import annotations

import contextlib
import os
import pickle
import re
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from conftest import until

import millrace as mill
from millrace import _program, _progress
from millrace._job import Job, Target

LOCAL = Target()

# The caller of a job whose function hangs.
CALLER = """
import os, sys
from millrace._job import Job, Target
module = 'import signal\\ndef f(x): print("called", flush=True); signal.pause()'
job = Job(Target('cluster', {'server': sys.argv[1]}) if sys.argv[1:] else Target())
(items := job.folder / 'items.txt').write_text('1')
stage = {'python': 'f.py:f', 'python_options': {'module': module}}
job.start({'source': {'files': [str(items)]}, 'stages': [stage]}, name='orphan', env={'MARK': job.folder})
if not os.fork():
    os.closerange(1, 3)
    os.read(0, 1)
    sys.exit()
print(job.folder, flush=True)
job.wait()
"""


def started(body, items="1\n0\n", **flags):
    job = Job(LOCAL)
    (path := job.folder / "items.txt").write_text(items)
    stage = {"python": "f.py:f", "python_options": {"module": f"import os\ndef f(x):\n    {body}\n"}}
    job.start({"source": {"files": [str(path)]}, "stages": [stage]}, retries=0, **flags)
    return job


def processes_of(folder):
    """Returns the processes whose arguments or environment name a job's folder."""
    found = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if any(bytes(folder) in Path("/proc", pid, part).read_bytes() for part in ("cmdline", "environ")):
                found.add(pid)
    return found


@pytest.mark.parametrize("how, on_cluster", [("SIGINT", False), ("SIGKILL", False), ("SIGKILL", True)])
@pytest.mark.costly
def test_job_stops_when_caller_dies_even_if_its_fork_survives(how, on_cluster, cluster):
    # A shell's background job ignores SIGINT.
    script = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)" + CALLER
    command = [sys.executable, "-W", "ignore", "-c", script, *([cluster.server] if on_cluster else [])]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as caller:
        try:
            folder = Path(caller.stdout.readline().strip())
            assert "called\n" in caller.stderr
            assert len(processes_of(folder)) >= 3  # the guard, the binary and the function
        finally:
            caller.send_signal(signal.Signals[how])
        until(lambda: not processes_of(folder) and not folder.exists())
        if on_cluster:
            jobs = cluster.ask("list")["jobs"]
            assert [job["state"] for job in jobs if job["name"] == "orphan"] == ["JOB_STATE_CANCELLED"]


def test_job_stops_when_garbage_collected():
    job = started("import signal; signal.pause()")
    folder = job.folder
    until(lambda: len(processes_of(folder)) >= 2)
    del job
    assert not folder.exists() and not processes_of(folder)


def test_an_error_has_the_trace_the_input_and_advice():
    def restore(letter):
        return int(letter["record"]), lambda _: "again"

    with started("return 1 / int(x)", restore=restore) as job, pytest.raises(mill.JobError) as caught:
        job.wait()
    error = caught.value
    for part in ("return 1 / int(x)", "ZeroDivisionError", "input: 0", "max_bad=N"):
        assert part in str(error)
    assert (error.input, error.replay(), error.code) == (0, "again", "FAILED")
    assert pickle.loads(pickle.dumps(error)).input == 0


def test_a_refused_input_does_not_hide_the_outcome(capsys):
    with started("print('got', x); return 1 / int(x)", restore=lambda _: {}["refused"], max_bad=1) as job:
        run = job.wait()
    assert run.records_out == 1 and "ZeroDivisionError" in run.bad[0].trace
    with pytest.raises(KeyError, match="refused"):
        run.bad[0].replay()
    assert "got 1\n" in capsys.readouterr().err


def test_a_killed_engine_is_an_error():
    with started("os.kill(os.getppid(), 9)", "1") as job, pytest.raises(mill.JobError, match="signal 9"):
        job.wait()


def test_a_misspelled_option_gets_a_suggestion():
    with started("pass", max_bda=1) as job, pytest.raises(mill.JobError, match=r"did you mean.*max_bad"):
        job.wait()


def test_every_option_is_a_flag():
    helps = b"".join(subprocess.check_output([_program.find(), "help", name]) for name in ("flags", "submit"))
    flags = re.findall(r"--(\w+)", re.sub(r"\b-\b", "_", helps.decode()))
    forms_of_batch = {"batches", "batch_records", "batch_bytes", "batch_files"}
    assert set(mill.Options.__annotations__) <= {*flags, *forms_of_batch}


def test_job_folder_is_removed_only_if_abandoned(tmp_path):
    with Job(LOCAL) as job:
        assert not _program._remove_if_abandoned(job.folder, os.geteuid())
    (tmp_path / "items").touch()
    with pytest.raises(PermissionError, match="another user"):
        _program._remove_if_abandoned(tmp_path, os.geteuid() + 1)
    assert _program._remove_if_abandoned(tmp_path, os.geteuid())


def test_progress_on_a_terminal(monkeypatch):
    screen, terminal = os.openpty()
    with open(screen, "rb") as shown, open(terminal, "w") as stderr, monkeypatch.context() as patch:
        patch.setattr(_progress, "_DELAY_SECONDS", 0)
        patch.setattr(sys, "stderr", stderr)
        patch.setenv("TERM", "xterm")
        with started("return x") as job:
            job.wait()
        print("next", file=stderr, flush=True)
        text = next(line for line in shown if b"next" in line)
    assert b"100% 2 of 2 records" in text and text.endswith(b"\r\x1b[Knext\r\n")


def test_progress_in_a_notebook(monkeypatch):
    shown = []
    handle = SimpleNamespace(update=lambda bundle, raw: shown.append(bundle["text/html"]))
    monkeypatch.setattr(_progress, "_DELAY_SECONDS", 0)
    monkeypatch.setattr("IPython.display.display", lambda *_, **__: handle)
    monkeypatch.setattr("IPython.get_ipython", lambda: SimpleNamespace(kernel=True))
    with started("return x") as job:
        job.wait()
    assert shown[-1].startswith('<progress value="1.000"></progress> 2 of 2 records')


def test_env_values_do_not_appear_on_command_line():
    def look(_):
        return os.environ["KEY"], Path(f"/proc/{os.getppid()}/cmdline").read_text()

    [(key, command_line)] = mill.map(look, [1], env={"KEY": "sesame"})
    assert key == "sesame"
    assert "job.json" in command_line
    assert "sesame" not in command_line
