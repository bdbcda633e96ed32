"""Checks results and refusals as a client that has only the stubs of proto/millrace/v1."""

import io
import os
import sys

import grpc
import polars
import pyarrow.csv
import pyarrow.json
import pyarrow.parquet
from millrace.v1 import job_service_pb2 as service
from millrace.v1 import job_service_pb2_grpc

jobs = job_service_pb2_grpc.JobServiceStub(grpc.insecure_channel(sys.argv[1]))
READERS = {
    "ARROW": (lambda file: pyarrow.ipc.open_stream(file).read_all(), polars.read_ipc_stream),
    "PARQUET": (pyarrow.parquet.read_table, polars.read_parquet),
    "CSV": (pyarrow.csv.read_csv, polars.read_csv),
    "JSON": (pyarrow.json.read_json, polars.read_ndjson),
}
ROWS = {"files": [os.path.abspath("rows.csv")]}


def run(stage, format="UNSPECIFIED", source=ROWS, batches=None, **more):
    """Returns a job's result, from a read that is resumed halfway."""
    spec = dict(source=source, stages=[stage], sink={"format": "FORMAT_" + format}, batch={"batches": 4}, **more)
    id = jobs.SubmitJob(service.SubmitJobRequest(spec=spec)).job.id
    whole = list(jobs.ReadResult(service.ReadResultRequest(id=id)))
    half = whole[: len(whole) // 2 + 1]
    rest = jobs.ReadResult(service.ReadResultRequest(id=id, resume_token=half[-1].resume_token))
    data = b"".join(chunk.data for chunk in [*half, *rest])
    assert data == b"".join(chunk.data for chunk in whole)
    assert jobs.GetJob(service.GetJobRequest(id=id)).job.stats.batches_done >= (batches or 0)
    return data


def check(stage, format, want, **more):
    data, (arrow_reader, polars_reader) = run(stage, format, **more), READERS[format]
    assert arrow_reader(pyarrow.BufferReader(data)).to_pydict() == want, (stage, format)
    assert polars_reader(io.BytesIO(data)).to_dict(as_series=False) == want, (stage, format)


def refused(reason, stage, **more):
    try:
        run(stage, **more)
    except grpc.RpcError as error:
        assert reason in error.details(), error.details()
    else:
        raise AssertionError(f"{stage} was accepted")


query = "SELECT n, (['a', 'b'][n // 2000 + 1])::ENUM('a', 'b') AS e FROM input"
for format in READERS:
    check({"sql": query}, format, {"n": list(range(4000)), "e": ["a"] * 2000 + ["b"] * 2000}, batches=4)
check({"sql": query + " WHERE n = 2500"}, "ARROW", {"n": [2500], "e": ["b"]})
for format in "ARROW", "PARQUET", "CSV":
    check({"sql": query + " WHERE n < 0"}, format, {"n": [], "e": []})
    check({"sql": "SELECT line FROM input"}, format, {"line": []}, source={"files": [os.path.abspath("empty.txt")]})
assert run({"command": "printf x"}) == b"x\nx\nx\nx"

# Each batch of this program has its own dictionary and metadata.
for word in "abcd":
    table = pyarrow.table({"w": pyarrow.array([word]).dictionary_encode()}, metadata={"word": word})
    for name, table in {word: table, word + "2": table.rename_columns([word])}.items():
        with pyarrow.ipc.new_stream(name, table.schema) as writer:
            writer.write_table(table)
program = {
    "command": f'read name; cat "{os.getcwd()}/$name"',
    "command_options": {"shell": "SHELL_SH", "output_format": "FORMAT_ARROW"},
}
check(program, "ARROW", {"w": list("abcd")}, source={"records": list("abcd")}, batches=4)
refused("different columns", program, source={"records": ["a2", "b2", "c2", "d2"]})

refused("sets the job's sink", {"sql": "COPY (FROM input) TO 'out.csv'"})
refused("python_options.module", {"python": os.path.abspath(__file__) + ":run"})
refused("command_options.shell", {"command": "echo a | wc -l"})
