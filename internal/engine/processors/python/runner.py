# Converts a function's results to plain values and tables. This is the start of the program;
# calls.py describes the rest.
#
# Pickles hold plain values only, so that either side reads and writes them at once.
# In results, a Decimal, date, time, datetime or timedelta is a tuple that starts with a tag.
# So are arrays and Arrow tables. unpickle.go reads them.
import sys

# Python puts the working folder first on the path. Other jobs may write there.
sys.path[:] = [folder for folder in sys.path if folder]

# The module __main__ is for the definitions of the caller's script.
__name__ = "_runner"
sys.modules[__name__], sys.modules["__main__"] = sys.modules["__main__"], type(sys)("__main__")

import datetime
import io
import os
from _collections_abc import Mapping

try:
    import _pickle as pickle  # the module pickle takes milliseconds to import
except ImportError:
    import pickle

PIECE = 256 << 10  # bytes of results that are sent at once


class Refused(Exception):
    """Fails a call with a message, and without a trace of this program."""

    def __init__(self, message, kind="fatal"):
        super().__init__(message)
        self.kind = kind


def plain(value):
    """Stands before a value, in a pickle, that another one was made of."""
    return value


class Pickler(pickle.Pickler):
    """Pickles what results are made of as plain values."""

    reduced = False  # whether any of them was not plain

    def reducer_override(self, value):
        if value is plain:
            return NotImplemented
        self.reduced = True
        kind = type(value)
        reduce = REDUCTIONS.get(kind)
        if reduce is None:
            reduce = REDUCTIONS[kind] = reduction(kind)
        return plain, (reduce(value),)


def pickler(to):
    made = Pickler(to, 5)
    made.fast = True  # it repeats what is the same, so that nobody needs a memory of it
    return made


ARRAY, ARROW, AWARE, DATE, DECIMAL, DELTA, FOR, NAIVE, TIME, UUID = (
    b"\xff:millrace:" + tag for tag in b"array arrow aware date decimal delta for naive time uuid".split())

# The values that others stand FOR. value.go has their notes.
AN_ARRAY, AN_ENUM, A_PATH, A_TIME, A_NUMBER, A_NAMED_TUPLE = range(1, 7)


def plain_decimal(value):
    return (DECIMAL, str(value)) if value.is_finite() else (FOR, A_NUMBER, float(value))


def plain_datetime(value):
    text = datetime.datetime.isoformat(value, " ")
    return (NAIVE, text) if value.utcoffset() is None else (AWARE, text, zone_name(value.tzinfo, text))


def zone_name(zone, text):
    """Returns Arrow's name for a zone. text is a time that ends with the zone's offset."""
    name = getattr(zone, "key", None) or getattr(zone, "zone", None)  # zoneinfo or pytz
    return name or (text[-6:] if text[-6] in "+-" and text[-5:] != "00:00" else "UTC")


def plain_date(value):
    return DATE, datetime.date.isoformat(value)


# Makes the most common values plain before they are pickled, by type. The result is
# that of their reductions, in a fraction of the time.
SHORTCUTS = {datetime.datetime: plain_datetime, datetime.date: plain_date}


def shortened(row):
    if type(row) is not dict:
        return row
    return {k: SHORTCUTS[type(v)](v) if type(v) in SHORTCUTS else v for k, v in row.items()}


REDUCTIONS = {}  # by type, as they are found


def reduction(kind):
    """Returns the function that makes values of a type plain. It knows the types of other
    packages by their names and methods, and so imports none."""
    module, name = kind.__module__.partition(".")[0], kind.__name__
    if (module, name) in NAMED:
        SHORTCUTS[kind] = NAMED[module, name]
        return SHORTCUTS[kind]
    if hasattr(kind, "__members__"):
        return lambda v: (FOR, AN_ENUM, v.value)
    if hasattr(kind, "_asdict"):
        return lambda v: (FOR, A_NAMED_TUPLE, v._asdict())
    for base, reduce in BASES:
        if issubclass(kind, base):
            return reduce
    if hasattr(kind, "__array_interface__") or is_tensor(kind):  # also a PIL image, or a number of numpy
        return lambda v: plain_array(as_numpy(v))
    return record_reduction(kind) or refuse


def record_reduction(kind):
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
    elif getattr(tensor, "mode", "") in ("P", "PA"):  # an image whose numbers refer to its palette
        tensor = tensor.convert("RGBA" if tensor.mode == "PA" or "transparency" in tensor.info else "RGB")
    return tensor if hasattr(tensor, "filled") else numpy.asarray(tensor)


def refuse(value):
    raise Refused("a value of type %s can't be written: convert it to a str, a number, a time, a list or a dict" % type_name(value))


def plain_exact_datetime(value):
    """Is plain_datetime for a subclass, which may have nanoseconds."""
    tag, text, *zone = plain_datetime(value)
    if getattr(value, "nanosecond", 0):
        text = datetime.datetime.isoformat(value, " ", "microseconds")
        text = "%s%03d%s" % (text[:26], value.nanosecond, text[26:])
    return (tag, text, *zone)


def plain_time(value):
    if value.utcoffset() is not None:
        return FOR, A_TIME, str(value)
    nanos = getattr(value, "nanosecond", 0)
    return TIME, "%s%03d" % (datetime.time.isoformat(value, "microseconds"), nanos) if nanos else value.isoformat()


def plain_timedelta(value):
    return DELTA, value.days * 86400 + value.seconds, value.microseconds * 1000 + getattr(value, "nanoseconds", 0)


def plain_array(array, zone=None):
    """Makes a numpy array plain, without a copy if possible. The zone is "" for times that surely have none."""
    import numpy
    kind, code, mask = array.dtype.kind, array.dtype.str[1:], None
    if kind not in "fiubMm" or kind in "iub" and not array.ndim:
        return (FOR, AN_ARRAY, array.tolist()) if array.ndim else array.tolist()
    if kind == "f" and array.itemsize > 8:
        return FOR, A_NUMBER, plain_array(array.astype("f8"))
    if hasattr(array, "filled"):
        array, mask = array.data, numpy.ma.getmaskarray(array)
    if kind in "Mm":
        unit = numpy.datetime_data(array.dtype)[0]
        if unit in ("ps", "fs", "as") or kind == "m" and unit in "YM":
            return FOR, A_TIME, array.astype(str).tolist()
        code = "%s8[%s]" % (kind, unit if unit[-1] == "s" else "D" if kind == "M" and unit in "YMWD" else "s")
        mask = numpy.isnat(array) if mask is None else mask | numpy.isnat(array)
    data = numpy.ascontiguousarray(array, "<" + code).ravel().view("u1")
    return ARRAY, code, array.shape, pickle.PickleBuffer(data), mask.tobytes() if mask is not None and mask.any() else b"", zone


NAMED = {
    ("decimal", "Decimal"): plain_decimal,
    ("uuid", "UUID"): lambda v: (UUID, str(v)),
    ("pandas", "NAType"): lambda _: None,
    ("pandas", "NaTType"): lambda _: None,
    ("pandas", "Interval"): str,  # from pandas.cut
    ("pydantic", "AnyUrl"): str,
    ("pydantic", "HttpUrl"): str,
    ("pydantic_core", "Url"): str,
    ("_millrace_arguments", "Numbers"): lambda v: (FOR, AN_ARRAY, list(v)),
}

BASES = [
    (datetime.datetime, plain_exact_datetime),
    (datetime.date, plain_date),
    (datetime.time, plain_time),
    (datetime.timedelta, plain_timedelta),
    (str, str.__str__),
    (memoryview, bytes),
    (os.PathLike, lambda v: (FOR, A_PATH, os.fspath(v))),
    *((base, base) for base in (int, float, bytes, dict, tuple, list, set, frozenset)),
]


def type_name(value):
    kind = type(value)
    return kind.__name__ if kind.__module__ == "builtins" else kind.__module__ + "." + kind.__name__


def is_record(value):
    return isinstance(value, (dict, str)) or hasattr(value, "_asdict") or hasattr(value, "__dataclass_fields__") or bool(record_reduction(type(value)))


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
