"""Runs a command over files on a cluster, and prints its result, also if the leader dies meanwhile.

    pip install './python[grpc]'
    python3 examples/python/submit.py head1:7400,head2:7400 'wc -w' '/data/books/*.txt'
"""

import sys
import time
import uuid

import grpc
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status
from millrace.v1 import job_pb2, job_service_pb2 as pb, job_service_pb2_grpc

# A frozen coordinator keeps its connections open. Pings notice that.
PINGS = [
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
]


def error_info(error):
    """Returns the ErrorInfo of a coordinator's error. It is empty if no coordinator has answered."""
    status, info = rpc_status.from_call(error), ErrorInfo()
    for detail in status.details if status else []:
        if detail.Unpack(info) and info.domain == "millrace":
            return info
    return ErrorInfo()


def ask_leader(servers, call):
    """Yields the answers of call(stub), and repeats the call after a failover. Puts the leader first in servers."""
    failures = 0
    while True:
        address = servers[0]
        with grpc.insecure_channel(address, PINGS) as channel:
            try:
                for answer in call(job_service_pb2_grpc.JobServiceStub(channel)):
                    failures = 0
                    yield answer
                return
            except grpc.RpcError as error:
                info = error_info(error)
                is_failover = info.reason == "NOT_LEADER" or error.code() == grpc.StatusCode.UNAVAILABLE
                failures += 1
                if not is_failover or failures > 120:
                    sys.exit(f"{address}: {error.details()}")
                print(f"{address}: {info.reason or 'no answer'}", file=sys.stderr)
        servers.append(servers.pop(0))
        if leader := info.metadata.get("leader"):
            servers[:] = [leader] + [other for other in servers if other != leader]
        time.sleep(0.5)


servers, command, files = sys.argv[1].split(","), sys.argv[2], sys.argv[3:]
spec = job_pb2.JobSpec(source=job_pb2.Source(files=files), stages=[job_pb2.Stage(command=command)])

# With a request ID, a repeated submission adds no second job.
submit = pb.SubmitJobRequest(spec=spec, request_id=str(uuid.uuid4()))
[submitted] = ask_leader(servers, lambda jobs: [jobs.SubmitJob(submit)])

watch = pb.WatchJobRequest(id=submitted.job.id)
for news in ask_leader(servers, lambda jobs: jobs.WatchJob(watch)):
    job = news.job
    print(f"{job.id}: {job.stats.batches_done} batches done", file=sys.stderr)
if job.state != pb.JOB_STATE_DONE:
    sys.exit(f"{job.id}: {pb.JobState.Name(job.state)} {job.failure.message}")

# With the last chunk's token, a repeated read sends no byte twice.
read = pb.ReadResultRequest(id=job.id)
for chunk in ask_leader(servers, lambda jobs: jobs.ReadResult(read)):
    sys.stdout.buffer.write(chunk.data)
    read.resume_token = chunk.resume_token
