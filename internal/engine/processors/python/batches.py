# The arguments and results of a function of batches.


def need(package, purpose):
    try:
        return __import__(package)
    except ImportError as error:
        raise Refused("%s needs %s, which %s lacks (%s): install it there, or name another interpreter"
                      % (purpose, package, sys.executable, error), "unable") from None


def converter(to):
    """Chooses how the frame T is read. Returns the function that makes its content the argument; None for Arrow."""
    global pa, read_table
    pa = need("pyarrow", "a function that is called for each batch")
    if to not in ("numpy", "pandas", "polars"):
        return None
    need(to, "--python-format " + to)
    read_table = HELPERS.receive
    return lambda make: make()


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
    """Sends the results of one call as Arrow IPC streams, a new one whenever the columns change. It has the methods of Results."""

    def __init__(self, wire, request):
        self.out, self.writer = Pieces(wire, request), None

    def take(self, result):
        for part in tables(result):
            if self.writer is None or part.schema != self.schema:
                self.flush()
                self.writer, self.schema = pa.ipc.new_stream(self.out, part.schema), part.schema
            self.writer.write(part)

    add = take

    def flush(self):
        if self.writer:
            self.writer.close()
        return self.out.sent


def tables(result):
    """Yields the tables of a result."""
    if result is None:
        return
    if isinstance(result, (pa.Table, pa.RecordBatch)):
        yield plain_table(result)
    elif isinstance(result, dict):
        yield plain_table(table_of_dict(result))
    elif type(result).__module__.partition(".")[0] == "pandas" and hasattr(result, "columns"):
        yield plain_table(table_of_frame(result))
    elif hasattr(result, "to_arrow"):  # polars
        yield plain_table(result.to_arrow())
    elif isinstance(result, (list, tuple, pa.RecordBatchReader)) or hasattr(result, "__next__"):
        for part in result:
            yield from tables(part)
    else:
        raise Refused("it returned a value of type %s; return a pyarrow.Table, a RecordBatch, "
                      "a DataFrame, a dict of columns or an iterable of them" % type_name(result))


def table_of_frame(frame):
    """Converts a pandas DataFrame. An index with a name becomes a column."""
    if any(name is not None for name in frame.index.names):
        frame = frame.reset_index()
    return pa.table([column_of(name, values) for name, values in frame.items()], [str(name) for name in frame.columns])


def table_of_dict(columns):
    arrays = {str(name): column_of(name, values) for name, values in columns.items()}
    if len({len(array) for array in arrays.values()}) > 1:
        raise Refused("it returned columns of different lengths: " + ", ".join("%r has %d" % (k, len(v)) for k, v in arrays.items()))
    return pa.table(arrays)


def column_of(name, values):
    """Converts the values of a column, and names the column in errors."""
    if isinstance(values, (str, bytes, dict)) or not hasattr(values, "__iter__") or getattr(values, "ndim", 1) == 0:
        raise Refused("it returned one %s as the column %r; return a list or an array with a value for each row" % (type_name(values), name))
    try:
        return arrow_of(values)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise Refused("the column %r of its result can't be written: %s" % (name, text_of(error))) from None


def arrow_of(values):
    if isinstance(values, (pa.Array, pa.ChunkedArray)):
        return values
    if hasattr(values, "to_arrow"):  # polars
        return values.to_arrow()
    if is_tensor(type(values)):
        values = as_numpy(values)
        if values.ndim > 1:
            return arrow_of_tensor(values)
    elif not hasattr(values, "dtype"):
        values = list(values)
    dtype = getattr(values, "dtype", "object")
    if type(getattr(dtype, "categories", None)).__name__ == "IntervalIndex":  # from pandas.cut
        values = getattr(values, "cat", values).rename_categories(str)
    elif str(dtype) == "object":
        first = next((v for v in values if not is_missing(v)), None)
        if is_tensor(type(first)) and all(is_missing(v) or is_tensor(type(v)) for v in values):
            return arrow_of_rows([None if is_missing(v) else as_numpy(v) for v in values])
    return pa.array(values)


def is_missing(value):
    return value is None or isinstance(value, float) and value != value


def arrow_of_tensor(tensor):
    """Converts a numpy array whose first dimension is the rows. The others keep their sizes."""
    if 0 in tensor.shape[1:]:
        return pa.array(tensor.tolist())
    array = pa.array(getattr(tensor, "A", tensor).ravel())  # a numpy.matrix would keep two dimensions
    for size in reversed(tensor.shape[1:]):
        array = pa.FixedSizeListArray.from_arrays(array, size)
    return array


def arrow_of_rows(rows):
    """Converts a numpy array or None for each row. Numbers of one shape keep it."""
    import numpy

    def nested(row):
        return [nested(part) for part in row] if row is not None and row.ndim > 1 else row

    present = [row for row in rows if row is not None]
    if len({row.shape for row in present}) > 1 or present[0].dtype.kind not in "fiub":
        return pa.array([nested(row) for row in rows], from_pandas=present[0].dtype.kind == "O")
    missing = numpy.array([row is None for row in rows])
    return arrow_of_tensor(numpy.stack(present)).take(pa.array(numpy.cumsum(~missing) - 1, mask=missing))


def plain_table(table):
    """Drops a table's metadata, and replaces categories with their values: each call has other ones."""
    fields = [plain_field(field) for field in table.schema]
    columns = [c if c.type == f.type else c.cast(f.type) for c, f in zip(table.columns, fields)]
    return pa.Table.from_arrays(columns, schema=pa.schema(fields))


def plain_field(field):
    kind = field.type
    if pa.types.is_dictionary(kind) and b"millrace.type" not in (field.metadata or ()):  # an ENUM stays
        return pa.field(field.name, kind.value_type)
    if pa.types.is_struct(kind):
        return field.with_type(pa.struct([plain_field(child) for child in kind]))
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return field.with_type((pa.list_ if pa.types.is_list(kind) else pa.large_list)(plain_field(kind.value_field)))
    return field
