"""`call` and `aio.call`, against mock coordinators in this process."""

from __future__ import annotations

import asyncio
import concurrent.futures
import dataclasses
import gc
import os
import pickle
import queue
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import grpc
import numpy
import pandas
import pytest
from conftest import until
from google.rpc import error_details_pb2, status_pb2

import millrace as mill
from millrace import _program
from millrace.v1 import job_service_pb2 as pb

BYTES, TEXT, JSON = pb.VALUE_ENCODING_BYTES, pb.VALUE_ENCODING_TEXT, pb.VALUE_ENCODING_JSON


def echo(request, context):
    return [pb.CallOutcome(values=[item], encoding=request.encoding) for item in request.items]


def refuse(code, reason=None, leader=None, retry=False):
    """Returns a handler that fails as a coordinator does, or without a reason as a connection does."""

    def handle(request, context):
        status = status_pb2.Status(code=code.value[0])
        if reason:
            info = error_details_pb2.ErrorInfo(domain="millrace", reason=reason)
            info.metadata.update({"leader": leader} if leader else {})
            status.details.add().Pack(info)
        if retry:
            status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay={"nanos": 1_000_000}))
        context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
        context.abort(code, f"the mock says {reason}")

    return handle


class Mock:
    """A coordinator that answers calls with the handlers in `script`, and then with `handler`."""

    def __init__(self, credentials=None, address="127.0.0.1:0"):
        self.script, self.handler = [], echo
        self.requests, self.peers, self.names = [], set(), []
        self.probes = 0
        self.server = grpc.server(concurrent.futures.ThreadPoolExecutor(16))
        for service, method, handler in [
            ("millrace.v1.JobService", "Call", self._call),
            ("grpc.health.v1.Health", "Check", self._check),
        ]:
            methods = {method: grpc.unary_unary_rpc_method_handler(handler)}
            self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, methods)])
        if credentials:
            self.port = self.server.add_secure_port(address, credentials)
        else:
            self.port = self.server.add_insecure_port(address)
        self.address = f"127.0.0.1:{self.port}"
        self.server.start()

    def _check(self, request, context):
        self.probes += 1
        return b""

    def _call(self, data, context):
        self.requests.append(request := pb.CallRequest.FromString(data))
        self.peers.add(context.peer())
        self.names += context.auth_context().get("x509_common_name", [])
        handler = self.script.pop(0) if self.script else self.handler
        return pb.CallResponse(outcomes=handler(request, context)).SerializeToString()

    def stop(self):
        self.server.stop(None).wait()


@pytest.fixture
def start_mock():
    with ExitStack() as stack:

        def start(*arguments, **options):
            stack.callback((mock := Mock(*arguments, **options)).stop)
            return mock

        yield start


@pytest.fixture
def mock(start_mock):
    return start_mock()


@pytest.fixture
def client(mock):
    return mill.connect(mock.address)


@pytest.fixture(params=["sync", "asyncio"])
def call(request):
    """Makes a call in one of the two ways."""
    if request.param == "sync":
        return lambda client, *arguments, **options: client.call(*arguments, **options)
    return lambda client, *arguments, **options: asyncio.run(client.aio.call(*arguments, **options))


def run_python(code, *arguments):
    done = subprocess.run(
        [sys.executable, "-c", code, *arguments], capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr
    return done


@dataclasses.dataclass
class Point:
    x: int
    tags: object


def test_items_keep_their_values_and_order(call, client, mock):
    items = ["123", 123, b"\xff\n", None, "é\n", bytearray(b"a"), {"a": [1.5, True]}, memoryview(b""), 2**70]
    assert call(client, "f", items) == items
    assert [(r.encoding, len(r.items)) for r in mock.requests] == [(JSON, 6), (BYTES, 3)]


def test_arrays_and_dataclasses_become_json(client):
    items = [numpy.eye(2), numpy.float32(0.5), Point(1, numpy.arange(2)), (1, numpy.bool_(True))]
    assert client.call("f", items) == [[[1, 0], [0, 1]], 0.5, {"x": 1, "tags": [0, 1]}, [1, True]]
    assert client.call("f", numpy.eye(2)) == [[1, 0], [0, 1]]
    assert client.call("f", (n for n in range(2))) == [0, 1]
    assert client.call("f", {1: "a"}.keys()) == [1]


@pytest.mark.parametrize(
    "item",
    [
        float("nan"),
        {1: "a"},
        [Point(1, [{None: 1}])],
        "\ud800",
        {"a": b"bytes"},
        {1, 2},
        numpy.array(["2026-01-01"], "datetime64[ns]"),
        numpy.array([numpy.inf]),
        numpy.longdouble(1),
    ],
    ids=ascii,
)
def test_item_that_json_would_change_is_refused(client, mock, item):
    with pytest.raises((TypeError, ValueError), match="cannot send the item"):
        client.call("f", [1, item], return_exceptions=True)
    assert not mock.requests


@pytest.mark.parametrize(
    "items",
    ["text", b"bytes", {"a": 1}, 5, None, {1}, pandas.DataFrame({"a": [1]})],
    ids=lambda items: type(items).__name__,
)
def test_items_must_be_a_list(call, client, items):
    with pytest.raises(TypeError, match=r"pass (\[item\]|a list)"):
        call(client, "f", items)


def test_other_mistakes_are_explained(client):
    with pytest.raises(TypeError, match="name of a deployed function"):
        client.call(abs, [1])
    with pytest.raises(TypeError, match="number of seconds"):
        client.call("f", [1], timeout="5s")
    with pytest.raises(TypeError, match="takes a dict"):
        client.call("f", [1], label="zone=east")
    with pytest.raises(TypeError, match=r"mill\.connect"):
        mill.ssh("node1").call("f", [1])


def test_values_follow_their_encoding(client, mock):
    mock.handler = lambda *_: [
        pb.CallOutcome(values=[b"1"], encoding=TEXT),
        pb.CallOutcome(values=[b"1"], encoding=BYTES),
        pb.CallOutcome(values=[b"[1,2]"], encoding=JSON),
        pb.CallOutcome(values=[b"1", b"2"], encoding=JSON),
        pb.CallOutcome(encoding=JSON),
        pb.CallOutcome(values=[b"\xff"], encoding=TEXT),
    ]
    *values, error = client.call("f", range(6), return_exceptions=True)
    assert values == ["1", b"1", [1, 2], (1, 2), ()]
    assert "cannot decode" in str(error)


def test_value_must_be_one_json_value(client, mock):
    texts = [b" 1", b"2\n", b"1 2", b"1,2", b""]
    mock.handler = lambda *_: [pb.CallOutcome(values=[text], encoding=JSON) for text in texts]
    values = client.call("f", range(len(texts)), return_exceptions=True)
    assert values[:2] == [1, 2]
    assert all("cannot decode" in str(error) for error in values[2:])


def test_small_items_bypass_the_general_steps(client, monkeypatch):
    client.call("f", [0])  # looks up the coordinator, which needs json.loads
    monkeypatch.delattr("json.loads")
    monkeypatch.delattr("millrace._call_items._encoding_of")
    assert client.call("f", range(2001)) == list(range(2001))


def test_long_strings_are_split_by_size(client, mock):
    items = [f"{n:04000}" for n in range(1000)]
    assert client.call("f", items) == items
    assert [len(request.items) for request in mock.requests] == [786, 214]


def test_long_lists_are_split(call, client, mock):
    assert call(client, "f", range(2001)) == list(range(2001))
    large = [bytes([n]) * (1 << 20) for n in range(4)]
    *values, error = call(client, "f", [*large, bytes((3 << 20) + 1)], return_exceptions=True)
    assert values == large
    assert "3 MiB" in str(error)
    assert call(client, "f", []) == []
    assert [len(request.items) for request in mock.requests] == [1000, 1000, 1, 3, 1]


def test_failed_item_has_its_input_and_traceback(call, client, mock):
    failed = pb.CallOutcome(failure={"message": "ValueError: no", "detail": "Traceback: line 3"})
    mock.handler = lambda *_: [pb.CallOutcome(values=[b"1"], encoding=JSON), failed]
    with pytest.raises(mill.JobError, match=r"(?s)ValueError: no.*Traceback: line 3.*input: 'bad'"):
        call(client, "f", ["good", "bad"])
    value, error = call(client, "f", ["good", "bad"], return_exceptions=True)
    error = pickle.loads(pickle.dumps(error))
    assert (value, error.input, error.trace, error.code) == (1, "bad", "Traceback: line 3", "FAILED")


def test_request_has_the_user_and_the_labels(call, mock):
    client = mill.connect(mock.address, user="anna", label={"zone": "east"}, upload=True)
    call(client, "f", [1])
    call(client, "g", [1], label={"gpus": 2})
    sent = [(r.function, r.user, dict(r.worker_labels)) for r in mock.requests]
    assert sent == [("f", "anna", {"zone": "east"}), ("g", "anna", {"gpus": "2"})]


def test_temporary_errors_are_retried(call, client, mock):
    mock.script = [
        refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, "FULL", retry=True),
        refuse(grpc.StatusCode.UNAVAILABLE, "NOT_LEADER"),
        refuse(grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE"),
        refuse(grpc.StatusCode.CANCELLED),
        refuse(grpc.StatusCode.INTERNAL),
        lambda _, context: context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "upstream request timeout"),
    ]
    assert call(client, "f", [1]) == [1]
    assert len(mock.requests) == 7


@pytest.mark.parametrize(
    ("status", "reason"),
    [("NOT_FOUND", "NOT_FOUND"), ("RESOURCE_EXHAUSTED", "FULL"), ("PERMISSION_DENIED", "FORBIDDEN")],
)
def test_other_errors_are_final(call, client, mock, status, reason):
    mock.script = [refuse(grpc.StatusCode[status], reason)]
    with pytest.raises(mill.JobError, match=f"the mock says {reason}") as raised:
        call(client, "f", [1], return_exceptions=True)
    assert raised.value.code == reason


@pytest.mark.costly
def test_timeout_ends_the_retries_and_names_their_cause(call, client, mock):
    assert call(client, "f", [1], timeout=float("inf")) == [1]
    mock.handler = refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, "FULL", retry=True)
    with pytest.raises(mill.JobError, match=r"timeout.*the mock says FULL") as raised:
        call(client, "f", [1], timeout=timedelta(seconds=2))
    assert raised.value.code == "TIMEOUT"


def test_redirect_is_followed_and_a_dead_leader_is_left(call, client, mock, start_mock):
    leader = start_mock()
    mock.script = [refuse(grpc.StatusCode.UNAVAILABLE, "NOT_LEADER", leader.address)]
    assert [call(client, "f", [n]) for n in (1, 2)] == [[1], [2]]
    assert (len(mock.requests), len(leader.requests)) == (1, 2)
    leader.stop()
    assert call(client, "f", [3]) == [3]


def test_unreachable_leader_does_not_hide_other_addresses(start_mock):
    mocks = start_mock(), start_mock()
    client = mill.connect([mock.address for mock in mocks])
    client.call("f", [1])
    [used] = [mock for mock in mocks if mock.requests]
    used.handler = refuse(grpc.StatusCode.UNAVAILABLE, "NOT_LEADER", start_and_stop(start_mock))
    assert client.call("f", [2]) == [2]


def start_and_stop(start_mock):
    (mock := start_mock()).stop()
    return mock.address


def test_call_outlasts_an_outage(call, client, mock, start_mock, caplog):
    call(client, "f", [1])
    mock.stop()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        waiting = pool.submit(call, client, "f", [2], timeout=300)
        until(lambda: "no coordinator answers" in caplog.text)
        start_mock(address=mock.address)
        assert waiting.result() == [2]


def test_call_fails_if_no_coordinator_has_ever_answered(call, start_mock):
    client = mill.connect(address := start_and_stop(start_mock))
    with pytest.raises(mill.JobError, match=f"no coordinator answers at {address}") as raised:
        call(client, "f", [1])
    assert raised.value.code == "UNAVAILABLE"
    start_mock(address=address)
    assert call(client, "f", [1]) == [1]


def test_threads_share_one_lookup_and_one_connection(client, mock):
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        assert list(pool.map(lambda n: client.call("f", [n])[0], range(100))) == list(range(100))
    assert (mock.probes, len(mock.peers)) == (1, 1)


def test_each_event_loop_has_one_connection_until_it_closes(client, mock):
    async def gather():
        return await asyncio.gather(*(client.aio.call("f", [n]) for n in range(20)))

    for _ in range(3):
        assert asyncio.run(gather()) == [[n] for n in range(20)]
    assert (mock.probes, len(mock.peers)) == (1, 3)
    gc.collect()
    until(lambda: count_connections(mock) == 1)


def count_connections(mock):
    if sys.platform != "linux":
        pytest.skip("reads /proc")
    lines = [line for name in ("tcp", "tcp6") for line in Path("/proc/net", name).read_text().splitlines()]
    return sum(row[2].endswith(f":{mock.port:04X}") and row[3] == "01" for row in map(str.split, lines))


def test_dropping_a_client_closes_its_connection(call, mock):
    client = mill.connect(mock.address)
    call(client, "f", [1])
    assert count_connections(mock) == 1
    del client
    until(lambda: gc.collect() >= 0 and not count_connections(mock))


def test_cancelled_task_cancels_only_its_own_call(client, mock):
    events = queue.Queue()

    def hang(request, context):
        ended = threading.Event()
        context.add_callback(ended.set)
        events.put("started")
        ended.wait()
        events.put("cancelled")
        return []

    async def main():
        first, second = (asyncio.create_task(client.aio.call("f", [n])) for n in (1, 2))
        await asyncio.sleep(0)
        first.cancel()  # while both wait for the binary
        assert await second == [2]

        mock.script = [hang]
        third = asyncio.create_task(client.aio.call("f", [3]))
        assert await asyncio.to_thread(events.get) == "started"
        third.cancel()
        assert await asyncio.to_thread(events.get) == "cancelled"
        assert await client.aio.call("f", [4]) == [4]
        assert first.cancelled() and third.cancelled()

    asyncio.run(main())
    assert (len(mock.requests), len(mock.peers)) == (3, 1)


def test_used_client_can_be_pickled(client):
    client.call("f", [1])
    assert pickle.loads(pickle.dumps(client)).call("f", [2]) == [2]


FORK = """
import asyncio, os, sys, millrace
client = millrace.connect(sys.argv[1])
ways = {"none": lambda: [1], "sync": lambda: client.call("f", [1])}
ways["asyncio"] = lambda: asyncio.run(client.aio.call("f", [1]))
ways[sys.argv[2]]()
if not os.fork():
    try:
        print(ways["sync"](), ways["asyncio"](), flush=True)
    except RuntimeError as error:
        print(error, flush=True)
    os._exit(0)
assert os.wait()[1] == 0
assert ways["sync"]() == ways["asyncio"]() == [1]
"""


@pytest.mark.parametrize(
    ("before", "printed"),
    [("none", "[1] [1]"), ("sync", "[1] [1]"), ("asyncio", "first call after the fork")],
)
def test_fork(mock, before, printed):
    assert printed in run_python(FORK, mock.address, before).stdout


def test_exit_is_silent(mock):
    code = "import asyncio, sys, millrace; c = millrace.connect(sys.argv[1]); c.call('f', [1])\n"
    assert not run_python(code + "asyncio.run(c.aio.call('f', [1]))", mock.address).stderr


def test_only_a_call_needs_the_extra():
    code = """
import sys; sys.modules["grpc"] = None
import millrace
client = millrace.connect("127.0.0.1:1")
assert client.aio and not {"asyncio", "google.protobuf"} & set(sys.modules)
try: client.call("f", [1])
except ImportError as error: print(error)
"""
    assert "pip install 'pymillrace[grpc]'" in run_python(code).stdout


def make_certs(folder, *flags):
    subprocess.run([_program.find(), "admin", "certs", folder, *flags], check=True, capture_output=True)
    return folder


def server_credentials(pki, name="coordinator"):
    key, cert, ca = ((pki / file).read_bytes() for file in (f"{name}.key", f"{name}.crt", "ca.crt"))
    return grpc.ssl_server_credentials([(key, cert)], ca, require_client_auth=True)


@pytest.fixture
def pki(tmp_path):
    return make_certs(tmp_path / "pki")


@pytest.mark.costly
def test_rotated_certificate_files_are_picked_up(call, pki, start_mock):
    mock = start_mock(server_credentials(pki))
    client = mill.connect(mock.address, pki=pki)
    call(client, "f", [1])
    make_certs(pki, "--name=next", "--role=client")
    for suffix in ("crt", "key"):
        os.replace(pki / f"next.{suffix}", pki / f"operator.{suffix}")
    until(lambda: call(client, "f", [1]) == [1] and mock.names[-1] == b"next")
    assert mock.names[0] == b"operator"

    client = None
    until(lambda: gc.collect() >= 0 and "millrace-login" not in str(threading.enumerate()))


def test_folder_with_only_an_authority_works(pki, tmp_path, start_mock):
    for name in ("ca.crt", "ca.key"):
        shutil.copy(pki / name, tmp_path)
    assert mill.connect(start_mock(server_credentials(pki)).address, pki=tmp_path).call("f", [1]) == [1]


def test_server_must_prove_that_it_is_a_coordinator(pki, tmp_path, start_mock):
    with pytest.raises(mill.JobError, match="needs the role coordinator"):
        mill.connect(start_mock(server_credentials(pki, "worker")).address, pki=pki).call("f", [1])
    with pytest.raises(mill.JobError, match="signed by"):
        mill.connect(start_mock(server_credentials(pki)).address, pki=make_certs(tmp_path / "other")).call(
            "f", [1]
        )
