"""Runs a command over files on the cluster that you have logged in to, and prints its result.

    pip install './python[grpc]'
    millrace login anna.token
    python3 examples/python/submit_tls.py 'wc -w' '/data/books/*.txt'
"""

import os, pathlib, sys
import grpc
from millrace.v1 import job_pb2, job_service_pb2 as pb, job_service_pb2_grpc as rpc

login = pathlib.Path(os.getenv("XDG_STATE_HOME") or pathlib.Path.home() / ".local/state", "millrace/login")
servers = (login / "server").read_text().strip().split(",")
own = (login / "own.pem").read_bytes()
credentials = grpc.ssl_channel_credentials((login / "ca.crt").read_bytes(), own, own)

spec = job_pb2.JobSpec(source=job_pb2.Source(files=sys.argv[2:]), stages=[job_pb2.Stage(command=sys.argv[1])])
with grpc.secure_channel(servers[0], credentials, [("grpc.ssl_target_name_override", "coordinator")]) as channel:
    jobs = rpc.JobServiceStub(channel)
    job = jobs.SubmitJob(pb.SubmitJobRequest(spec=spec)).job
    for chunk in jobs.ReadResult(pb.ReadResultRequest(id=job.id)):
        sys.stdout.buffer.write(chunk.data)
