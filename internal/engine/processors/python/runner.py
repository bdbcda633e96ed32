# Converts a function's results to plain values and tables. This is the start of the program;
# calls.py describes the rest.
#
# Pickles hold plain values only, so that either side reads and writes them at once.
# In results, a Decimal, date, time, datetime or timedelta is a pair of a tag and a text.
import sys

# Python puts the working folder first on the path. Other jobs may write there.
sys.path[:] = [folder for folder in sys.path if folder]

import datetime
import io
import os

try:
    import _pickle as pickle  # the module pickle takes milliseconds to import
except ImportError:
    import pickle

PIECE = 256 << 10  # bytes of results that are sent at once


class Refused(Exception):
    """Fails a call with a message, and without a trace of this program."""

    def __init__(self, message, kind="raised"):
        super().__init__(message)
        self.kind = kind


def plain(value):
    """Stands before a value, in a pickle, that another one was made of."""
    return value


class Pickler(pickle.Pickler):
    """Pickles what results are made of as plain values."""

    reduced = False  # whether any of them was not plain

    def reducer_override(self, value):
        self.reduced = True
        kind = type(value)
        reduce = REDUCTIONS.get(kind)
        if reduce is None:
            reduce = REDUCTIONS[kind] = reduction(kind)
        return reduce(value)


def pickler(to):
    made = Pickler(to, 4)
    made.fast = True  # it repeats what is the same, so that nobody needs a memory of it
    return made


def plain_decimal(value):
    return (b"\xff:decimal", str(value)) if value.is_finite() else None


def plain_datetime(value):
    return b"\xff:naive" if value.utcoffset() is None else b"\xff:aware", datetime.datetime.isoformat(value, " ")


def plain_date(value):
    return b"\xff:date", datetime.date.isoformat(value)


# Makes the most common values plain before they are pickled, by type. The result is
# that of their reductions, in a fraction of the time.
SHORTCUTS = {datetime.datetime: plain_datetime, datetime.date: plain_date}


def shortened(row):
    if type(row) is not dict:
        return row
    return {k: SHORTCUTS[type(v)](v) if type(v) in SHORTCUTS else v for k, v in row.items()}


def reduce_name(value):
    """Lets names stand that reductions themselves have."""
    if value is plain or value is bytearray:
        return NotImplemented
    return refuse(value)


REDUCTIONS = {type(plain): reduce_name, type: reduce_name}  # by type, as they are found


def reduction(kind):
    """Finds what reduces values of a type. Types of modules that only those have
    imported who use them are known by their names."""
    module, name = kind.__module__.partition(".")[0], kind.__name__
    for base, reduce in BASES:
        if issubclass(kind, base):
            return reduce
    if hasattr(kind, "__members__"):  # an enumeration
        return lambda v: (plain, (v.value,))
    if hasattr(kind, "__dataclass_fields__"):
        names = [field.name for field in sys.modules["dataclasses"].fields(kind)]
        return lambda v: (plain, ({name: getattr(v, name) for name in names},))
    if name == "Decimal" and module in ("decimal", "_decimal"):
        SHORTCUTS[kind] = plain_decimal
        return lambda v: (plain, (plain_decimal(v),))
    if name == "UUID" and module == "uuid":
        return reduce_text
    if module == "numpy" and hasattr(kind, "dtype"):
        return reduce_numpy
    return (lambda v: reduce_numpy(as_numpy(v))) if is_tensor(kind) else refuse


def is_tensor(kind):
    """Whether a type is an array of numpy, PyTorch, JAX or the like."""
    return hasattr(kind, "__dlpack__") and hasattr(kind, "ndim") or kind.__name__ == "ndarray"


def as_numpy(tensor):
    import numpy
    return numpy.asanyarray(tensor.detach().cpu() if hasattr(tensor, "detach") else tensor)


def refuse(value):
    raise Refused("a value of type %s can't be written: convert it to a str, a number, a time, a list or a dict" % type_name(value))


def reduce_text(value):
    return plain, (str(value),)


def reduce_datetime(value):
    if value != value:  # pandas.NaT
        return plain, (None,)
    return plain, (str(value) if getattr(value, "nanosecond", 0) else plain_datetime(value),)


def reduce_time(value):
    return plain, ((b"\xff:time", value.isoformat()) if value.utcoffset() is None else str(value),)


def reduce_timedelta(value):
    return plain, ((b"\xff:delta", "%d days %d seconds %d microseconds" % (value.days, value.seconds, value.microseconds)),)


def reduce_tuple(value):
    return plain, (value._asdict() if hasattr(value, "_asdict") else list(value),)


def reduce_numpy(value):
    kind, width = value.dtype.kind, value.dtype.itemsize
    if hasattr(value, "mask"):  # masked values become None
        return plain, (value.tolist(),)
    if value.size and (kind == "f" or kind in "iub" and value.ndim):
        code = kind + str(min(max(width, 4), 8) if kind == "f" else width)
        return plain, ((b"\xff:array", code, value.shape, value.astype("<" + code, copy=False).tobytes()),)
    if value.ndim > 0:
        return plain, (list(value),)
    if value != value:
        return plain, (None,)
    item = value.item()
    if value.dtype.kind in "Mm" and isinstance(item, int):  # a unit that Python's times lack
        micros = value.astype(value.dtype.kind + "8[us]")
        item = micros.item() if micros == value and not isinstance(micros.item(), int) else str(value)
    return plain, (item,)


BASES = [
    (datetime.datetime, reduce_datetime),
    (datetime.date, lambda v: (plain, (plain_date(v),))),
    (datetime.time, reduce_time),
    (datetime.timedelta, reduce_timedelta),
    (str, lambda v: (plain, ("".join([v]),))),
    (int, lambda v: (plain, (int(v),))),
    (float, lambda v: (plain, (float(v),))),
    (dict, lambda v: (plain, (dict(v),))),
    (tuple, reduce_tuple),
    (list, lambda v: (plain, (list(v),))),
    (memoryview, lambda v: (plain, (bytes(v),))),
    (os.PathLike, lambda v: (plain, (os.fspath(v),))),
]


def type_name(value):
    kind = type(value)
    return kind.__name__ if kind.__module__ == "builtins" else kind.__module__ + "." + kind.__name__


def is_record(value):
    return isinstance(value, (dict, str)) or hasattr(value, "_asdict") or hasattr(type(value), "__dataclass_fields__")


def shown(value):
    """The start of a value, as text that can be sent."""
    try:
        text = value if isinstance(value, str) else repr(value)
    except Exception:
        text = type_name(value)
    return text[:200].encode("utf-8", "replace").decode()


def text_of(error):
    """What an error says for itself, which is code of its author's."""
    try:
        return str(error)[:1000].encode("utf-8", "replace").decode()
    except Exception:
        return ""


def brief(error):
    """An error in a line, as Python says it."""
    text = text_of(error)
    return type(error).__name__ + (": " + text if text else "")


def offer(named):
    """Makes the module millrace, through which the function gets the job's tables."""

    def table(name):
        """Returns a table's records as a list. Every call returns the same list."""
        if name not in named:
            raise LookupError("there is no table %r: add it with --table %s=FILE" % (name, name))
        return named[name]

    module = sys.modules["millrace"] = type(sys)("millrace")
    module.table = table
    module.cpus = lambda: int(os.environ["MILLRACE_CPUS"])


def tables(result, pa):
    """The tables and record batches of a result, without what their schema says of
    anything but columns."""
    if result is None:
        return
    if isinstance(result, (pa.Table, pa.RecordBatch)):
        yield plain_table(result, pa)
    elif isinstance(result, dict):
        yield plain_table(table_of_dict(result, pa), pa)
    elif type(result).__module__.partition(".")[0] == "pandas" and hasattr(result, "columns"):
        yield plain_table(table_of_frame(result, pa), pa)
    elif hasattr(result, "to_arrow"):  # polars
        yield plain_table(result.to_arrow(), pa)
    elif isinstance(result, (list, tuple, pa.RecordBatchReader)) or hasattr(result, "__next__"):
        for part in result:
            yield from tables(part, pa)
    else:
        raise Refused("it returned a value of type %s; return a pyarrow.Table, a RecordBatch, "
                      "a DataFrame, a dict of columns or an iterable of them" % type_name(result))


def table_of_frame(frame, pa):
    """Converts a pandas DataFrame. An index with a name becomes a column."""
    if any(name is not None for name in frame.index.names):
        frame = frame.reset_index()
    return pa.table([column_of(name, values, pa) for name, values in frame.items()], [str(name) for name in frame.columns])


def table_of_dict(columns, pa):
    arrays = {str(name): column_of(name, values, pa) for name, values in columns.items()}
    if len({len(array) for array in arrays.values()}) > 1:
        raise Refused("it returned columns of different lengths: " + ", ".join("%r has %d" % (k, len(v)) for k, v in arrays.items()))
    return pa.table(arrays)


def column_of(name, values, pa):
    """Converts the values of a column, and names the column in errors."""
    if isinstance(values, (str, bytes, dict)) or not hasattr(values, "__iter__") or getattr(values, "ndim", 1) == 0:
        raise Refused("it returned one %s as the column %r; return a list or an array with a value for each row" % (type_name(values), name))
    try:
        return arrow_of(values, pa)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise Refused("the column %r of its result can't be written: %s" % (name, text_of(error))) from None


def arrow_of(values, pa):
    if isinstance(values, (pa.Array, pa.ChunkedArray)):
        return values
    if hasattr(values, "to_arrow"):  # polars
        return values.to_arrow()
    if is_tensor(type(values)):
        values = as_numpy(values)
        if values.ndim > 1:
            return arrow_of_tensor(values, pa)
    elif not hasattr(values, "dtype"):
        values = list(values)
    dtype = getattr(values, "dtype", "object")
    if type(getattr(dtype, "categories", None)).__name__ == "IntervalIndex":  # from pandas.cut
        values = getattr(values, "cat", values).rename_categories(str)
    elif str(dtype) == "object":
        first = next((v for v in values if not is_missing(v)), None)
        if is_tensor(type(first)) and all(is_missing(v) or is_tensor(type(v)) for v in values):
            return arrow_of_rows([None if is_missing(v) else as_numpy(v) for v in values], pa)
    return pa.array(values)


def is_missing(value):
    return value is None or isinstance(value, float) and value != value


def arrow_of_tensor(tensor, pa):
    """Converts a numpy array whose first dimension is the rows. The others keep their sizes."""
    if 0 in tensor.shape[1:]:
        return pa.array(tensor.tolist())
    array = pa.array(getattr(tensor, "A", tensor).ravel())  # a numpy.matrix would keep two dimensions
    for size in reversed(tensor.shape[1:]):
        array = pa.FixedSizeListArray.from_arrays(array, size)
    return array


def arrow_of_rows(rows, pa):
    """Converts a numpy array or None for each row. Numbers of one shape keep it."""
    import numpy

    def nested(row):
        return [nested(part) for part in row] if row is not None and row.ndim > 1 else row

    present = [row for row in rows if row is not None]
    if len({row.shape for row in present}) > 1 or present[0].dtype.kind not in "fiub":
        return pa.array([nested(row) for row in rows], from_pandas=present[0].dtype.kind == "O")
    missing = numpy.array([row is None for row in rows])
    return arrow_of_tensor(numpy.stack(present), pa).take(pa.array(numpy.cumsum(~missing) - 1, mask=missing))


def plain_table(table, pa):
    """Drops a table's metadata, and replaces categories with their values: each call has other ones."""
    fields = [plain_field(field, pa) for field in table.schema]
    columns = [c if c.type == f.type else c.cast(f.type) for c, f in zip(table.columns, fields)]
    return pa.Table.from_arrays(columns, schema=pa.schema(fields))


def plain_field(field, pa):
    kind = field.type
    if pa.types.is_dictionary(kind) and b"millrace.type" not in (field.metadata or ()):  # an ENUM stays
        return pa.field(field.name, kind.value_type)
    if pa.types.is_struct(kind):
        return field.with_type(pa.struct([plain_field(child, pa) for child in kind]))
    if pa.types.is_list(kind) or pa.types.is_large_list(kind):
        return field.with_type((pa.list_ if pa.types.is_list(kind) else pa.large_list)(plain_field(kind.value_field, pa)))
    return field
