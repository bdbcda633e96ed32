"""A call that has stopped says how it continues, and that advice repeats no finished call."""

import os
import re
import signal
import threading

import pytest

import millrace as mill

IN_TURN = {"retries": 0, "concurrency": 1, "batch_records": 1}


@pytest.fixture(params=["local", "cluster"])
def client(request):
    return mill if request.param == "local" else mill.connect(request.getfixturevalue("cluster").server)


def advised_key(message):
    assert "millrace retry" not in str(message)
    return re.search(r"key='(.+?)'", str(message))[1]


def test_interrupted_map_resumes(client, capsys, monkeypatch):
    def work(n):
        result = n, os.environ["MARK"]
        return signal.pause() if result == (3, "first") else result

    def watch(stats):
        if int(stats.get("batches_done", 0)) == 3:
            monkeypatch.undo()
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        return None, ""

    signal.signal(signal.SIGUSR1, signal.default_int_handler)  # a shell's background job ignores SIGINT
    monkeypatch.setattr("millrace._progress.describe", watch)
    with pytest.raises(KeyboardInterrupt):
        list(client.map(work, range(5), env={"MARK": "first"}, quiet=True, **IN_TURN))
    key = advised_key(capsys.readouterr().err)
    for mark in ("second", "third"):  # after the success, the results are only read
        results = client.map(work, range(5), env={"MARK": mark}, key=key, **IN_TURN)
        assert list(results) == list(enumerate(["first"] * 3 + ["second"] * 2))
        assert ("is complete" in (notes := capsys.readouterr().err)) == (mark == "third")
        assert "new code" not in notes
    with pytest.raises(mill.JobError, match="the items"):
        list(client.map(work, range(1, 6), key=key, **IN_TURN))


@pytest.mark.parametrize("captured_bytes", [1, 600_000])
@pytest.mark.costly
def test_fixing_second_function_does_not_rerun_first(client, captured_bytes, capsys):
    captured = bytes(captured_bytes)
    data = client.read({"n": range(4)}, **IN_TURN).map(lambda r: {**r, "run": os.environ["MARK"]})
    with pytest.raises(mill.JobError, match="IndexError") as failed:
        list(data.map(lambda r: {**r, "x": captured[captured_bytes]}, env={"MARK": "first"}))
    fixed = data.map(lambda r: {**r, "x": captured[0]}, env={"MARK": "second"}, key=advised_key(failed.value))
    assert list(fixed) == [{"n": n, "run": "first", "x": 0} for n in range(4)]
    assert "new code" in capsys.readouterr().err


def test_a_new_limit_applies_and_bad_items_run_again(client):
    def work(n):
        assert n != 1 or os.environ["MARK"] == "third"
        return n, os.environ["MARK"]

    with pytest.raises(mill.JobError) as failed:
        list(client.map(work, range(3), env={"MARK": "first"}, **IN_TURN))
    options = {"key": advised_key(failed.value), "max_bad": 1, **IN_TURN}
    before = dict(client.map(work, range(3), env={"MARK": "second"}, **options))
    assert before.keys() == {0, 2} and before[0] == "first"
    assert dict(client.map(work, range(3), env={"MARK": "third"}, **options)) == {**before, 1: "third"}


def test_map_runs_without_writable_state_directory(monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", "/dev/null/state")
    with pytest.raises(mill.JobError, match="ValueError") as failed:
        list(mill.map(int, ["1", "x"], retries=0))
    assert "key=" not in str(failed.value)
