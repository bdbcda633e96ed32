# The arguments and results of a function of batches.


def need(package, purpose):
    try:
        return __import__(package)
    except ImportError as error:
        raise Refused("%s needs %s, which %s lacks (%s): install it there, or name another interpreter"
                      % (purpose, package, sys.executable, error), "unable") from None


def converter(to):
    """Returns the function that converts a table to a format; None for Arrow."""
    global pa
    pa = need("pyarrow", "a function that is called for each batch")
    if to not in ("numpy", "pandas"):
        return None
    need(to, "--python-format " + to)
    if to == "pandas":
        return pa.Table.to_pandas
    return lambda table: {name: to_numpy(column.combine_chunks()) for name, column in zip(table.column_names, table.columns)}


def to_numpy(values):
    """Returns a writable array. Tensors and lists of a fixed size add dimensions."""
    if hasattr(values, "to_numpy_ndarray") and len(values) and not values.null_count:
        return values.to_numpy_ndarray().copy()
    if pa.types.is_fixed_size_list(values.type) and not values.null_count:
        items = to_numpy(values.flatten())
        return items.reshape(len(values), values.type.list_size, *items.shape[1:])
    return values.to_numpy(zero_copy_only=False, writable=True)


def read_table(source):
    return pa.ipc.open_stream(source).read_all()


class Pieces(io.RawIOBase):
    """A file that sends its bytes as the results of a request."""

    def __init__(self, wire, request):
        super().__init__()
        self.wire, self.request, self.sent = wire, request, 0

    def writable(self):
        return True

    def write(self, data):
        view = memoryview(data).cast("B")
        for start in range(0, len(view), PIECE):
            self.wire.send(b"R", self.request, view[start:start + PIECE])
        self.sent += len(view)
        return len(view)


class Tables:
    """Sends the results of one call as an Arrow IPC stream. It has the methods of Results."""

    def __init__(self, wire, request):
        self.out, self.writer = Pieces(wire, request), None

    def take(self, result):
        for part in tables(result, pa):
            self.writer = self.writer or pa.ipc.new_stream(self.out, part.schema)
            self.writer.write(part)

    add = take

    def flush(self):
        if self.writer:
            self.writer.close()
        return self.out.sent
