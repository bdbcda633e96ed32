"""Runs a command over files on a cluster, and prints its result, also if the leader dies meanwhile.

    pip install './python[grpc]'
    python3 examples/python/submit.py head1:7400,head2:7400 'wc -w' '/data/books/*.txt'
"""

import json, sys, time, uuid
import grpc
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from grpc_status import rpc_status
from millrace.v1 import job_pb2, job_service_pb2 as pb, job_service_pb2_grpc as rpc

servers, command, files = sys.argv[1].split(","), sys.argv[2], sys.argv[3:]
config = {"loadBalancingConfig": [{"round_robin": {}}],
          "healthCheckConfig": {"serviceName": "millrace.v1.JobService"}}
options = [("grpc.service_config", json.dumps(config)), ("grpc.keepalive_time_ms", 10_000),
           ("grpc.http2.ping_timeout_ms", 5_000), ("grpc.http2.max_pings_without_data", 0)]

def is_retryable(error):
    details, info = getattr(rpc_status.from_call(error), "details", []), ErrorInfo()
    is_from_coordinator = any(detail.Unpack(info) and info.domain == "millrace" for detail in details)
    is_temporary = error.code() == grpc.StatusCode.UNAVAILABLE or any(d.Is(RetryInfo.DESCRIPTOR) for d in details)
    return is_temporary or not is_from_coordinator

def on_leader(call):
    for _ in range(120):  # a new connection lets a load balancer choose again
        with grpc.insecure_channel(servers[0], options) as channel:
            try:
                return call(rpc.JobServiceStub(channel))
            except grpc.RpcError as error:
                if not is_retryable(error):
                    sys.exit(error.details())
                last_error = error.details()
        servers.append(servers.pop(0))
        time.sleep(0.5)
    sys.exit(f"no leader: {last_error}")

def copy_result(jobs):
    for chunk in jobs.ReadResult(read):  # waits for the job
        sys.stdout.buffer.write(chunk.data)
        read.resume_token = chunk.resume_token

spec = job_pb2.JobSpec(source=job_pb2.Source(files=files), stages=[job_pb2.Stage(command=command)])
submit = pb.SubmitJobRequest(spec=spec, request_id=str(uuid.uuid4()))
read = pb.ReadResultRequest(id=on_leader(lambda jobs: jobs.SubmitJob(submit)).job.id)
on_leader(copy_result)
