"""The service of main.go, written with the generated stubs alone. It continues if the leader dies.

    pip install './python[grpc]'
    python3 examples/readings/readings.py head1:7400,head2:7400
"""

import itertools, json, os, sys, threading, time, uuid
from datetime import datetime, timedelta, timezone
import grpc
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status
from millrace.v1 import job_pb2, job_service_pb2 as pb, job_service_pb2_grpc as rpc

QUERY = """
SELECT time_bucket(INTERVAL '1 second', ts) AS second, sensor, avg(celsius) AS celsius, avg(celsius) > 80 AS alert
FROM input GROUP BY ALL"""
KEEPALIVE = [("grpc.keepalive_time_ms", 10_000), ("grpc.http2.ping_timeout_ms", 5_000),
             ("grpc.http2.max_pings_without_data", 0)]

def is_temporary(error):
    """An outage, a full backlog and a broken connection are all worth waiting for."""
    status, info = rpc_status.from_call(error), ErrorInfo()
    from_coordinator = status and any(detail.Unpack(info) and info.domain == "millrace" for detail in status.details)
    return not from_coordinator or error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED)

def on_leader(work):
    """Runs work(jobs) on each coordinator in turn until it returns. The work must be able to continue where it stopped."""
    for server in itertools.cycle(sys.argv[1].split(",")):
        with grpc.insecure_channel(server, KEEPALIVE) as channel:
            try:
                return work(rpc.JobServiceStub(channel))
            except grpc.RpcError as error:
                print(f"{server}: {error.details()}", file=sys.stderr, flush=True)
                if not is_temporary(error):
                    os._exit(1)  # ends the other thread too
        time.sleep(0.5)

def send(jobs):
    """Appends three seconds of readings from a boiler that is heating up. The position counts the readings."""
    position = jobs.Append(pb.AppendRequest(id=job_id, producer="boiler-room")).position
    for n in range(position, 30):
        reading = {"ts": (start + timedelta(seconds=n / 10)).isoformat(), "sensor": "boiler", "celsius": 60 + n}
        jobs.Append(pb.AppendRequest(id=job_id, producer="boiler-room", from_position=n, to_position=n + 1,
                                     data=json.dumps(reading).encode() + b"\n", last=n == 29))
        time.sleep(0.1)

def receive(jobs):
    """Prints each commit's averages, and then confirms them."""
    commit = b""
    for chunk in jobs.ReadResult(read):
        commit += chunk.data
        if not chunk.ends_commit:
            continue
        for average in map(json.loads, commit.splitlines()):
            print(f"{average['second'][11:19]} {average['sensor']} averages {average['celsius']:.1f}", flush=True)
            if average["alert"]:
                print(f"ALERT: {average['sensor']} is too hot", flush=True)
        commit, read.resume_token = b"", chunk.resume_token  # a real service saves this token with the results
        jobs.ConfirmResult(pb.ConfirmResultRequest(id=job_id, resume_token=chunk.resume_token))

spec = job_pb2.JobSpec(
    source=job_pb2.Source(stdin=True, types="ts TIMESTAMPTZ, sensor VARCHAR, celsius DOUBLE"),
    follow=job_pb2.Follow(idle=timedelta(minutes=1)),  # keeps windows open while the producer is away
    stages=[job_pb2.Stage(sql=QUERY)])
submit = pb.SubmitJobRequest(spec=spec, request_id=str(uuid.uuid4()))
job_id = on_leader(lambda jobs: jobs.SubmitJob(submit)).job.id
read = pb.ReadResultRequest(id=job_id)
start = datetime.now(timezone.utc).replace(microsecond=0)

threading.Thread(target=on_leader, args=[send], daemon=True).start()
on_leader(receive)
