# Reduces a function's results to plain values, meaning built-in types for which pickle has opcodes, and pickles
# them. pickle_decode.go reads the pickles, and the engine decides which Arrow type a value gets. This file is part
# of the runner, and of the package as millrace._plain.
#
# Any other value, such as a time, an array or an Arrow table, is encoded as a tuple that starts with a tag.
#
# mypy: ignore-errors
# ruff: noqa: E501, RUF021, UP031
# fmt: off
import _pickle as pickle  # the module pickle takes milliseconds to import
import datetime
import os
import sys
from _collections_abc import Mapping

MAX_RESPONSE_BYTES = 4 << 20  # a request starts no more calls after sending this much; also the size of a table's chunks
MAX_CHUNK_ROWS = 8192  # applies only to tables with a column of Python objects


class Refused(Exception):
    """Fails a call with a message, and without a trace of this program."""

    def __init__(self, message, kind="fatal"):
        super().__init__(message)
        self.kind = kind


def plain(value):
    """Marks a value in a pickle as the output of a reducer."""
    return value


class Pickler(pickle.Pickler):
    """Pickles results, and reduces each value that isn't plain."""

    reduced = False  # whether any value has needed a reducer

    def reducer_override(self, value):
        if value is plain:
            return NotImplemented
        self.reduced = True
        kind = type(value)
        reduce = REDUCERS.get(kind)
        if reduce is None:
            reduce = REDUCERS[kind] = find_reducer(kind)
        return plain, (reduce(value),)


def pickler(to):
    made = Pickler(to, 5)
    made.fast = True  # disables the memo: a repeated object is written again, so the decoder needs no memo either
    return made


ARRAY, ARROW, AWARE, DATE, DECIMAL, DELTA, SUBSTITUTE, NAIVE, TIME, UUID = (
    b"\xff:millrace:" + tag for tag in b"array arrow aware date decimal delta for naive time uuid".split())

# The kinds of original value that a SUBSTITUTE can replace. pickle_value.go contains the note for each kind.
FROM_ARRAY, FROM_ENUM, FROM_PATH, FROM_TIME, FROM_NUMBER, FROM_NAMED_TUPLE = range(1, 7)


def plain_decimal(value):
    return (DECIMAL, str(value)) if value.is_finite() else (SUBSTITUTE, FROM_NUMBER, float(value))


def plain_datetime(value):
    text = datetime.datetime.isoformat(value, " ")
    return (NAIVE, text) if value.utcoffset() is None else (AWARE, text, zone_name(value.tzinfo, text))


def zone_name(zone, text):
    """Returns Arrow's name for a zone. text is a time that ends with the zone's offset."""
    name = getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo or pytz
    return name or (text[-6:] if text[-6] in "+-" and text[-5:] != "00:00" else "UTC")


def plain_date(value):
    return DATE, datetime.date.isoformat(value)


# Reducers for the most common types, which apply_shortcuts calls before pickling. This gives
# the same result as Pickler.reducer_override, but is several times faster.
SHORTCUTS = {datetime.datetime: plain_datetime, datetime.date: plain_date}


def apply_shortcuts(row):
    if type(row) is not dict:
        return row
    return {k: SHORTCUTS[type(v)](v) if type(v) in SHORTCUTS else v for k, v in row.items()}


REDUCERS = {}  # caches find_reducer


def find_reducer(kind):
    """Returns the function that makes values of a type plain. It knows the types of other
    packages by their names and methods, and so imports none."""
    module, name = kind.__module__.partition(".")[0], kind.__name__
    if (module, name) in REDUCERS_BY_NAME:
        SHORTCUTS[kind] = REDUCERS_BY_NAME[module, name]
        return SHORTCUTS[kind]
    if hasattr(kind, "__members__"):
        return lambda v: (SUBSTITUTE, FROM_ENUM, v.value)
    if hasattr(kind, "_asdict"):
        return lambda v: (SUBSTITUTE, FROM_NAMED_TUPLE, v._asdict())
    for base, reduce in REDUCERS_BY_BASE:
        if issubclass(kind, base):
            return reduce
    if module == "pyarrow" and hasattr(kind, "as_py"):
        return kind.as_py
    if hasattr(kind, "__array_interface__") or is_tensor(kind):  # also a PIL image, or a number of numpy
        return lambda v: plain_array(as_numpy(v))
    return find_record_reducer(kind) or refuse_value


def find_record_reducer(kind):
    """Returns the function that makes a dict of a type's values, or None."""
    if hasattr(kind, "__dataclass_fields__"):
        names = [field.name for field in sys.modules["dataclasses"].fields(kind)]
        return lambda v: {name: getattr(v, name) for name in names}
    if hasattr(kind, "model_dump"):  # pydantic
        return kind.model_dump
    if hasattr(kind, "__fields__") and hasattr(kind, "dict"):  # pydantic 1
        return kind.dict
    return dict if issubclass(kind, Mapping) else None


def is_tensor(kind):
    """Whether a type is an array of numpy, PyTorch, JAX or the like."""
    return hasattr(kind, "__dlpack__") and hasattr(kind, "ndim") or kind.__name__ == "ndarray"


def as_numpy(tensor):
    import numpy
    if hasattr(tensor, "detach"):
        tensor = tensor.detach().cpu()
        if str(getattr(tensor, "dtype", "")) == "torch.bfloat16":  # numpy lacks it
            tensor = tensor.float()
    elif getattr(tensor, "mode", "") in ("P", "PA"):  # an image whose numbers refer to its palette
        tensor = tensor.convert("RGBA" if tensor.mode == "PA" or "transparency" in tensor.info else "RGB")
    elif getattr(getattr(tensor, "dtype", None), "names", None):
        raise Refused("a numpy array with fields would lose their names: convert it to a dict or a DataFrame")
    return tensor if hasattr(tensor, "filled") else numpy.asarray(tensor)


def refuse_value(value):
    raise Refused("a value of type %s can't be written: convert it to a str, a number, a time, a list or a dict" % type_name(value))


def plain_exact_datetime(value):
    """Like plain_datetime, but for a subclass, which may have nanoseconds."""
    tag, text, *zone = plain_datetime(value)
    if getattr(value, "nanosecond", 0):
        text = datetime.datetime.isoformat(value, " ", "microseconds")
        text = "%s%03d%s" % (text[:26], value.nanosecond, text[26:])
    return (tag, text, *zone)


def plain_time(value):
    if value.utcoffset() is not None:
        return SUBSTITUTE, FROM_TIME, str(value)
    nanos = getattr(value, "nanosecond", 0)
    return TIME, "%s%03d" % (datetime.time.isoformat(value, "microseconds"), nanos) if nanos else value.isoformat()


def plain_timedelta(value):
    return DELTA, value.days * 86400 + value.seconds, value.microseconds * 1000 + getattr(value, "nanoseconds", 0)


def plain_array(array, zone=None):
    """Makes a numpy array plain, without a copy if possible. The zone is "" for times that surely have none."""
    import numpy
    kind, code, mask = array.dtype.kind, array.dtype.str[1:], None
    if kind not in "fiubMm" or kind in "iub" and not array.ndim:
        return (SUBSTITUTE, FROM_ARRAY, array.tolist()) if array.ndim else array.tolist()
    if kind == "f" and array.itemsize > 8:
        return SUBSTITUTE, FROM_NUMBER, plain_array(array.astype("f8"))
    if hasattr(array, "filled"):
        array, mask = array.data, numpy.ma.getmaskarray(array)
    if kind in "Mm":
        unit = numpy.datetime_data(array.dtype)[0]
        if unit in ("ps", "fs", "as") or kind == "m" and unit in "YM":
            return SUBSTITUTE, FROM_TIME, array.astype(str).tolist()
        code = "%s8[%s]" % (kind, unit if unit[-1] == "s" else "D" if kind == "M" and unit in "YMWD" else "s")
        if numpy.isnat(array).any():
            mask = numpy.isnat(array) if mask is None else mask | numpy.isnat(array)
    data = numpy.ascontiguousarray(array, "<" + code).ravel().view("u1")
    return ARRAY, code, array.shape, pickle.PickleBuffer(data), None if mask is None else mask.tobytes(), zone


REDUCERS_BY_NAME = {
    ("decimal", "Decimal"): plain_decimal,
    ("uuid", "UUID"): lambda v: (UUID, str(v)),
    ("pandas", "NAType"): lambda _: None,
    ("pandas", "NaTType"): lambda _: None,
    ("pandas", "Interval"): str,  # from pandas.cut
    ("pandas", "Period"): lambda v: (SUBSTITUTE, FROM_TIME, str(v)),
    ("pydantic", "AnyUrl"): str,
    ("pydantic", "HttpUrl"): str,
    ("pydantic_core", "Url"): str,
    ("_millrace_arguments", "Numbers"): lambda v: (SUBSTITUTE, FROM_ARRAY, list(v)),
}

REDUCERS_BY_BASE = [
    (datetime.datetime, plain_exact_datetime),
    (datetime.date, plain_date),
    (datetime.time, plain_time),
    (datetime.timedelta, plain_timedelta),
    (str, str.__str__),
    (memoryview, bytes),
    (os.PathLike, lambda v: (SUBSTITUTE, FROM_PATH, os.fspath(v))),
    *((base, base) for base in (int, float, bytes, dict, tuple, list, set, frozenset)),
]


def type_name(value):
    kind = type(value)
    return kind.__name__ if kind.__module__ == "builtins" else kind.__module__ + "." + kind.__name__


IS_RECORD_BY_TYPE = {}  # caches is_record


def is_record(value):
    kind = type(value)
    if kind not in IS_RECORD_BY_TYPE:
        IS_RECORD_BY_TYPE[kind] = issubclass(kind, str) or hasattr(kind, "_asdict") or bool(find_record_reducer(kind))
    return IS_RECORD_BY_TYPE[kind]


def package_of(value):
    return type(value).__module__.partition(".")[0]


def tables(result):
    """Yields the tables of a result, in chunks of plain values."""
    if result is None:
        return
    if package_of(result) == "pyarrow" and hasattr(result, "num_rows"):
        for rows in chunk_slices(result.num_rows, [result]):
            yield plain_arrow(result[rows])
    elif isinstance(result, Mapping):
        check_order([values.index for values in result.values() if is_series(values)])
        yield from plain_tables(result.items())
    elif hasattr(result, "reset_index") and hasattr(result, "columns"):
        warn_if_index_lost(result.index)
        yield from plain_tables((result.reset_index() if index_has_data(result.index) else result).items())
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


def index_has_data(index):
    """Whether a DataFrame's index is more than the numbers of its rows, and so becomes columns."""
    has_labels = len(index) and any(level.dtype.kind not in "iu" for level in getattr(index, "levels", [index]))
    return has_labels or any(name is not None for name in index.names)


LOST_INDEX = ("has an index of integers without a name, which is dropped: "
              "call reset_index() to keep it, or reset_index(drop=True) if it only numbers the rows")

max_batch_rows = 0  # the number of rows in the largest batch that the function has received
has_warned_about_index = False


def looks_like_ids(index):
    """Whether an unnamed integer index seems to contain IDs, rather than row numbers left by a filter or a sort.

    pandas doesn't record where labels come from, so this is a heuristic: the smallest row number is usually not much
    larger than the gaps between row numbers, and no row number is negative or exceeds the size of the batch.
    """
    import numpy
    if type(index).__name__ == "RangeIndex" or len(index) < 2:
        return False
    for level in range(index.nlevels):
        labels = numpy.unique(index.get_level_values(level).dropna().to_numpy("f8"))
        is_far = len(labels) > 1 and labels[0] > 10 * numpy.diff(labels).max()
        if is_far and labels[-1] >= max_batch_rows or (labels[:1] < 0).any():
            return True
    return False


def warn_if_index_lost(index):
    global has_warned_about_index
    if not (has_warned_about_index or index_has_data(index)) and looks_like_ids(index):
        has_warned_about_index = True
        print("millrace: a returned DataFrame " + LOST_INDEX, file=sys.stderr)


def is_series(values):
    return package_of(values) == "pandas" and hasattr(values, "iloc")


def check_order(indexes):
    """Refuses indexes with the same labels in different orders. pandas matches rows by label, and Millrace by position."""
    for index in indexes[1:]:
        if index.nlevels > indexes[0].nlevels:  # from groupby
            index = index.get_level_values(-1)
        if not index.equals(indexes[0]) and set(index) == set(indexes[0]):
            raise Refused("it returned a Series whose index is in another order than the other rows; call "
                          ".sort_index(level=-1) on it to match them by index, or .to_numpy() to match them by position")


def chunk_slices(count, columns):
    """Returns slices that divide the rows of columns into chunks of about MAX_RESPONSE_BYTES bytes."""
    size, max_rows = 1 + count, count  # a row counts even if it takes no bytes
    for column in columns:
        if type(column) is list:
            sample, max_rows = column[::count // 16 + 1], MAX_CHUNK_ROWS
            size += sum(getattr(v, "nbytes", 0) or sys.getsizeof(v) for v in sample) * count // (len(sample) or 1)
        else:
            size += column.nbytes
    step = max(1, min(max_rows, count * MAX_RESPONSE_BYTES // size))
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
    for rows in chunk_slices(max(lengths, default=0), [column for _, column in named]):
        yield [(name, plain_column(column[rows])) for name, column in named]


def is_single_value(value):
    """Whether a value is a single value, rather than a sequence with an item for each row."""
    return isinstance(value, (str, bytes, bytearray, dict, set, frozenset)) or not hasattr(value, "__iter__") or getattr(value, "ndim", 1) == 0


def column_of(name, values):
    """Returns a column as a list, an Arrow array, a numpy array, or pandas' array of datetimes."""
    if is_single_value(values):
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
    return numpy.where(values.isna(), None, numpy.asarray(values.astype(object))).tolist()


def plain_column(column):
    if type(column) is list:
        return column
    if package_of(column) == "pyarrow":
        return plain_arrow(sys.modules["pyarrow"].table([column], [""]))
    if getattr(column, "tz", None):
        zone = zone_name(column.tz, datetime.datetime(2000, 1, 1, tzinfo=column.tz).isoformat())
        return plain_array(column.tz_convert(None).to_numpy(), zone)
    return plain_array(as_numpy(column), "" if hasattr(column, "tz") else None)
