"""Reads the result of a job as an Arrow table, from the coordinator by Arrow Flight.
It waits until the job is done. It needs only pyarrow.

    id=$(millrace submit --sql 'SELECT * FROM input' '/data/*.csv')
    python3 examples/python/result.py 127.0.0.1:7400 $id
"""

import sys

import pyarrow.flight as flight

server, id = sys.argv[1:]
with flight.connect(f"grpc://{server}") as coordinator:
    table = coordinator.do_get(flight.Ticket(id)).read_all()
print(table.num_rows, table.column_names)
for row in table.slice(0, 3).to_pylist():
    print(row)
