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
    if to not in ("numpy", "pandas"):
        pa = need("pyarrow", "a function that is called for each batch")
    if to not in ("numpy", "pandas", "polars"):
        return None
    need(to, "--python-format " + to)
    read_table = HELPERS.receive
    return lambda make: make()


def read_table(source):
    return pa.ipc.open_stream(source).read_all()


ROWS = 8192  # of Python objects in one pickle


class Tables(Results):
    """Sends the results of a function of batches. Each pickle is an Arrow table, a list of names with
    their columns, or a record."""

    def take(self, result):
        for table in tables(result):
            try:
                self.pickler.dump(table)
            except Exception as error:
                raise unwritable(result, error) from None
            if self.pickled.tell() >= PIECE:
                self.flush()

    add = take


def package_of(value):
    return type(value).__module__.partition(".")[0]


def tables(result):
    """Yields the tables of a result, in plain pieces."""
    if result is None:
        return
    if package_of(result) == "pyarrow" and hasattr(result, "num_rows"):
        for rows in pieces(result.num_rows, [result]):
            yield plain_arrow(result[rows])
    elif isinstance(result, Mapping):
        yield from plain_tables(result.items())
    elif hasattr(result, "reset_index") and hasattr(result, "columns"):  # an index with a name becomes a column
        yield from plain_tables((result.reset_index() if any(name is not None for name in result.index.names) else result).items())
    elif hasattr(result, "to_arrow"):  # polars
        yield from tables(result.to_arrow())
    elif isinstance(result, list) and result and all(is_record(row) and not isinstance(row, str) for row in result):
        yield from result
    elif isinstance(result, (list, tuple)) or hasattr(result, "__next__") or hasattr(result, "read_next_batch"):
        for part in result:
            yield from tables(part)
    else:
        raise Refused("it returned a value of type %s; return a pyarrow.Table, a RecordBatch, "
                      "a DataFrame, a dict of columns or a list of records" % type_name(result))


def pieces(count, columns):
    """Returns slices that divide the rows of columns into pieces of about ANSWER bytes."""
    size, most = 1, count
    for column in columns:
        if type(column) is list:
            sample, most = column[::count // 16 + 1], ROWS
            size += sum(getattr(v, "nbytes", 0) or sys.getsizeof(v) for v in sample) * count // (len(sample) or 1)
        else:
            size += column.nbytes
    step = max(1, min(most, count * ANSWER // size))
    return [slice(start, start + step) for start in range(0, count or 1, step)]


def plain_arrow(table):
    import pyarrow
    if hasattr(table, "combine_chunks"):
        table = table.combine_chunks()
    stream = pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(stream, table.schema) as writer:
        writer.write(table)
    return ARROW, pickle.PickleBuffer(stream.getvalue())


def plain_tables(named):
    named = [(str(name), column_of(name, values)) for name, values in named]
    lengths = {len(column) for _, column in named}
    if len(lengths) > 1:
        raise Refused("it returned columns of different lengths: " + ", ".join("%r has %d" % (k, len(v)) for k, v in named))
    for rows in pieces(max(lengths, default=0), [column for _, column in named]):
        yield [(name, plain_column(column[rows])) for name, column in named]


def column_of(name, values):
    """Returns a column as a list, an Arrow array, a numpy array, or pandas' array of datetimes."""
    if isinstance(values, (str, bytes, dict)) or not hasattr(values, "__iter__") or getattr(values, "ndim", 1) == 0:
        raise Refused("it returned one %s as the column %r; return a list or an array with a value for each row" % (type_name(values), name))
    if package_of(values) == "pyarrow":
        return values
    if hasattr(values, "to_arrow"):  # polars
        return values.to_arrow()
    if package_of(values) == "pandas" and values.ndim == 1:
        return column_of_pandas(getattr(values, "array", values))
    if is_tensor(type(values)) or package_of(values) == "pandas":
        values = as_numpy(values)
        return values if values.dtype.kind in "fiubMm" else values.tolist()
    return list(values)


def column_of_pandas(values):
    import numpy
    dtype = values.dtype
    if getattr(dtype, "storage", "").startswith("pyarrow"):
        return values.__arrow_array__()
    if hasattr(values, "tz"):
        return values
    if dtype.kind in "fiub" and package_of(dtype.na_value) == "pandas":  # such as Int64
        return numpy.ma.array(values.to_numpy(dtype.numpy_dtype, na_value=dtype.type(0)), mask=values.isna())
    if dtype.kind in "fiubm":
        return numpy.asarray(values)
    objects = numpy.asarray(values.astype(object))
    return (objects if dtype.name == "object" else numpy.where(values.isna(), None, objects)).tolist()


def plain_column(column):
    if type(column) is list:
        return column
    if package_of(column) == "pyarrow":
        return plain_arrow(sys.modules["pyarrow"].table([column], [""]))
    if getattr(column, "tz", None):
        zone = zone_name(column.tz, datetime.datetime(2000, 1, 1, tzinfo=column.tz).isoformat())
        return plain_array(column.tz_convert(None).to_numpy(), zone)
    return plain_array(as_numpy(column), "" if hasattr(column, "tz") else None)
