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
