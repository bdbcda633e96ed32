"""The client's process, which calls one tool on behalf of a Cluster.

A client can hang or exit when its scheduler dies, so it must not share a process with the benchmark.
Its arguments are the tool's name and the descriptor of a connection.
"""

import sys
import time
import traceback
from multiprocessing.connection import Connection

from tools import TOOLS


def serve(tool, connection):
    """Answers each request with the result of a method, its duration and any error."""
    connection.send((None, 0, None))  # the tool has been imported
    while True:
        method, arguments = connection.recv()
        start = time.monotonic()
        try:
            result = getattr(tool, method)(*arguments)
        except BaseException as error:  # Dask's cancellations are not Exceptions
            traceback.print_exc()
            connection.send((None, 0, f"{type(error).__name__}: {error}"))
        else:
            connection.send((result, time.monotonic() - start, None))


if __name__ == "__main__":
    serve(TOOLS[sys.argv[1]](), Connection(int(sys.argv[2])))
