# Calls one function of a user's module: for each record, or once for each batch.
#
# Its worker speaks to it in frames, a letter and the length of what follows:
#   N  a table's name, pickled; the frames R up to the next N or M have its records
#   M  the module and its function, once, as a pickled dictionary
#   R  records, as a pickled list of dictionaries or texts
#   T  a batch: an Arrow IPC stream, which says itself where it ends
#   E  the batch's end
# and is answered in frames, too:
#   R  results, each pickled
#   A  a piece of an Arrow IPC stream
#   D  the records of one frame are done
#   B  a bad record, as a pickled dictionary
#   F  a failure, likewise; nothing follows but the answer's end, if it says so
#   E  the answer's end
# Pickles hold plain values only, so that either side reads and writes them at once.
# In results, a Decimal, date, time, datetime or timedelta is a pair of a tag and a text.
import sys

# Python puts the working folder first on the path. Other jobs may write there.
sys.path[:] = [folder for folder in sys.path if folder]

import datetime
import faulthandler
import io
import linecache
import os
import pickle
import struct
import traceback

HEADER = struct.Struct("<cI")
PIECE = 256 << 10  # bytes of results that are sent at once


class Refused(Exception):
    """Ends the batch with a message, and without a trace of this program."""

    def __init__(self, message, kind="raised"):
        super().__init__(message)
        self.kind = kind


class Wire:
    """What connects this process with its worker. The function has neither: its
    standard input is empty, and what it prints goes to standard error."""

    def __init__(self):
        self.source = open(os.dup(0), "rb", 1 << 20, closefd=False)
        self.sink = open(os.dup(1), "wb", closefd=False)  # ends with the process, not before
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        os.dup2(2, 1)
        for stream in (sys.stdout, sys.stderr):
            stream.reconfigure(line_buffering=True, errors="backslashreplace")

    def receive(self):
        header = self.source.read(HEADER.size)
        if len(header) < HEADER.size:
            return b"", b""
        kind, size = HEADER.unpack(header)
        return kind, self.source.read(size)

    def send(self, kind, payload=b""):
        self.sink.write(HEADER.pack(kind, len(payload)))
        self.sink.write(payload)
        self.sink.flush()

    def tell(self, frame, **what):
        pickled = io.BytesIO()
        pickler(pickled).dump(what)
        self.send(frame, pickled.getbuffer())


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
    return reduce_numpy if module == "numpy" and hasattr(kind, "dtype") else refuse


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


class Results:
    """Gathers results, and sends them in pieces of about one size. Each is pickled at
    once: its function may change it afterwards."""

    def __init__(self, wire):
        self.wire = wire
        self.reduced = False  # whether results have values that are not plain
        self.begin()

    def begin(self):
        self.pickled = io.BytesIO()
        self.pickler = pickler(self.pickled)

    def add(self, row):
        try:
            self.pickler.dump(shortened(row) if self.reduced else row)
        except Exception as error:
            why = text_of(error) if isinstance(error, Refused) else brief(error)
            raise Refused("the result of it can't be written: %s: %s" % (why, shown(row))) from None
        if self.pickled.tell() >= PIECE:
            self.send()

    def send(self):
        self.reduced = self.reduced or self.pickler.reduced
        if self.pickled.tell():
            self.wire.send(b"R", self.pickled.getbuffer())
            self.begin()


def call_each(function, records, results, wire):
    """Calls the function for each record. BadRecord, whoever defined it, leaves a
    record out. Another exception ends the batch: then it returns False."""
    add, numbered = results.add, enumerate(records)
    number = record = None
    while True:
        try:
            for number, record in numbered:
                result = function(record)
                kind = type(result)
                if kind is dict or kind is str:
                    add(result)
                elif result is not None:
                    add_others(result, results)
            return True
        except BaseException as error:
            if is_bad(error):
                tell_bad(wire, error, number, record)
                continue
            if isinstance(error, Exception):
                tell_failure(wire, error, number=number, record=shown(record), stays=True)
                return False
            fail(wire, error, number=number, record=shown(record))


def tell_bad(wire, error, number, record):
    """Tells of a bad record, with all of it if the function has put nothing into it that
    can't be sent."""
    try:
        wire.tell(b"B", number=number, message=text_of(error), record=record)
    except Exception:
        wire.tell(b"B", number=number, message=text_of(error), record=shown(record))


def is_bad(error):
    return any(kind.__name__ == "BadRecord" for kind in type(error).__mro__)


def add_others(result, results):
    """Adds one record of a less usual type, or any number of them."""
    if is_record(result):
        results.add(result)
    elif isinstance(result, list) or hasattr(result, "__next__"):
        add_all(result, results)
    else:
        raise Refused("it returned a value of type %s; return a dict, a str or None, or yield them: %s" % (type_name(result), shown(result)))


def add_all(rows, results):
    """Adds any number of records; none, where it turns out that theirs is bad."""
    piece, before = results.pickled, results.pickled.tell()
    try:
        for row in rows:
            if not is_record(row):
                raise Refused("it gave a value of type %s; a record is a dict or a str: %s" % (type_name(row), shown(row)))
            results.add(row)
    except BaseException as error:
        if is_bad(error) and results.pickled is not piece:
            raise Refused("it raised %s after results that can't be taken back: raise it before the first" % brief(error))
        piece.seek(before)
        piece.truncate()
        raise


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


def tell_failure(wire, error, **where):
    """Tells what went wrong, with Python's own trace on standard error."""
    if isinstance(error, Refused):
        message, where["kind"] = text_of(error), error.kind
    else:
        message = brief(error)
        trace = error.__traceback__
        while trace and trace.tb_frame.f_globals is globals():
            trace = trace.tb_next
        sys.stdout.flush()
        traceback.print_exception(type(error), error, trace, file=sys.__stderr__)
    sys.__stderr__.flush()
    wire.tell(b"F", message=message, **where)


def fail(wire, error, **where):
    """Tells what went wrong, and ends this process."""
    tell_failure(wire, error, **where)
    while wire.receive()[0]:  # until the worker ends this process
        pass
    os._exit(1)


def load(path, text, function, batches, search):
    """Makes the module of its text, and finds the function in it."""
    if sys.version_info < (3, 8):
        raise Refused("Python is %s, and must be 3.8 or later" % sys.version.split()[0], "unable")
    whole = os.path.abspath(path)
    os.environ.pop("PYTHONSAFEPATH", None)  # not meant for the function's subprocesses
    if search != "never":
        sys.path.insert(0 if search == "first" else len(sys.path), os.path.dirname(whole))
    name = os.path.splitext(os.path.basename(path))[0]
    while name in sys.modules:
        name += "_"
    module = type(sys)(name)
    module.__file__ = whole
    linecache.cache[path] = (len(text), None, text.splitlines(True), path)
    sys.modules[name] = module
    exec(compile(text, path, "exec", dont_inherit=True), module.__dict__)
    return find(module, path, function)


def find(module, path, function):
    found = module
    for part in function.split("."):
        if not hasattr(found, part):
            names = [k for k, v in vars(module).items() if callable(v) and getattr(v, "__module__", "") == module.__name__]
            raise Refused("%s has no function %s: it has %s" % (path, function, ", ".join(names) or "none"), "fatal")
        found = getattr(found, part)
    if not callable(found):
        raise Refused("%s in %s is not a function, but a value of type %s" % (function, path, type_name(found)), "fatal")
    asynchronous = 0x80 | 0x100 | 0x200  # the flags of coroutines and asynchronous generators
    if getattr(getattr(found, "__code__", None), "co_flags", 0) & asynchronous:
        raise Refused("%s in %s is asynchronous: make it a plain function, which may call asyncio.run" % (function, path), "fatal")
    return found


def kind_of(error):
    """Says who may do better where a module can't be loaded: another worker that has
    what it imports, another attempt, or nobody."""
    if isinstance(error, ImportError):
        return "unable"
    return "raised" if isinstance(error, (OSError, MemoryError)) else "fatal"


def offer(named):
    """Makes the module millrace, through which the function gets the job's tables."""

    def table(name):
        """Returns a table's records as a list. Every call returns the same list."""
        if name not in named:
            raise LookupError("there is no table %r: add it with --table %s=FILE" % (name, name))
        return named[name]

    module = sys.modules["millrace"] = type(sys)("millrace")
    module.table = table


def set_up(wire, settings):
    try:
        if settings["batches"]:
            need_pyarrow()
        return load(**settings)
    except BaseException as error:
        fail(wire, error, kind=kind_of(error))


def need_pyarrow():
    try:
        import pyarrow  # noqa: F401
    except ImportError as error:
        raise Refused("a function that is called for each batch needs pyarrow, which %s lacks (%s): "
                      "install it there, or name another interpreter" % (sys.executable, error), "unable") from None


class Pieces(io.RawIOBase):
    """Sends what is written to it in frames."""

    def __init__(self, wire):
        super().__init__()
        self.wire = wire

    def writable(self):
        return True

    def write(self, data):
        view = memoryview(data).cast("B")
        for start in range(0, len(view), 1 << 30):
            self.wire.send(b"A", view[start:start + (1 << 30)])
        return len(view)


def call_once(function, wire):
    """Calls the function with the batch as a pyarrow.Table, and sends its answer."""
    import pyarrow as pa
    table = pa.ipc.open_stream(wire.source).read_all()
    writer = None
    try:
        with io.BufferedWriter(Pieces(wire), PIECE) as out:
            for part in tables(function(table), pa):
                writer = writer or pa.ipc.new_stream(out, part.schema)
                writer.write(part)
            if writer:
                writer.close()
    except BaseException as error:
        fail(wire, error)


def tables(result, pa):
    """The tables and record batches of a result, without what their schema says of
    anything but columns."""
    if result is None:
        return
    if isinstance(result, (pa.Table, pa.RecordBatch)):
        yield result.replace_schema_metadata(None)
    elif type(result).__module__.partition(".")[0] == "pandas" and hasattr(result, "columns"):
        named = any(name is not None for name in result.index.names)
        frame = result.reset_index() if named else result
        yield pa.Table.from_pandas(frame, preserve_index=False).replace_schema_metadata(None)
    elif hasattr(result, "to_arrow"):  # polars
        yield result.to_arrow().replace_schema_metadata(None)
    elif isinstance(result, (list, tuple, pa.RecordBatchReader)) or hasattr(result, "__next__"):
        for part in result:
            yield from tables(part, pa)
    else:
        raise Refused("it returned a value of type %s; return a pyarrow.Table, a RecordBatch, "
                      "a DataFrame or an iterable of them" % type_name(result))


def main():
    faulthandler.enable()
    wire = Wire()
    results, function, failed = Results(wire), None, False
    named, filling = {}, None
    offer(named)
    while True:
        kind, payload = wire.receive()
        if kind == b"N":
            filling = named[pickle.loads(payload)] = []
        elif kind == b"R" and function is None:
            filling.extend(pickle.loads(payload))
        elif kind == b"M":
            function = set_up(wire, pickle.loads(payload))
        elif kind == b"R":
            failed = failed or not call_each(function, pickle.loads(payload), results, wire)
            if not failed:
                wire.send(b"D")
        elif kind == b"T":
            call_once(function, wire)
        elif kind == b"E":
            if failed:
                results.begin()
            results.send()
            wire.send(b"E")
            failed = False
        else:
            return


main()
