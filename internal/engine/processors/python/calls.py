# Loads a function of a user's module, and calls it at the worker's request. The worker decides
# about retries, the rate and the end of a batch. python.go joins the .py files to one program.
#
# A frame starts with a letter that specifies its type, followed by its request ID and the length of its content.
# The worker sends:
#   I  the requirements, if any, which requirements.py installs before this program starts
#   P  the source of this program, which boot.py reads
#   K  its cached bytecode, if any; boot.py answers with a frame K, which is empty unless it had to compile
#   N  a table's name, pickled; the C frames up to the next N or M contain its records
#   M  the request to load the module, with pickled settings. In the D frame that answers it, the number of calls
#      is 1 if the function is async, and the number of bytes is Python's minor version
#   C  the request to call the function for each record; a pickled list of pickled groups
#   T  the request to call the function once; an Arrow IPC stream or a message of arguments.py follows the empty frame
#   B  the items of a bundle of calls, for a deployed function; see deployed.py
#   X  the cancellation of a request; only in a shared process
#   F  the contents of a request's files, as a pickled list; an error message or None if they are unavailable
# The response to a request consists of:
#   F  a request for those file contents, at most once
#   R  a chunk of the results that contains only whole pickles, any number of times
#   S  the new states of a function with state; see states.py
#   D  the number of finished calls, and the bytes of their results. If the next call has failed,
#      the failure's kind, message, traceback and site follow, separated by NUL.
import _signal  # the modules signal and threading take milliseconds to import
import _thread
import faulthandler
import mmap
import struct
import time

HEADER = struct.Struct("<cIQ")
DONE_COUNTS = struct.Struct("<IQ")
RUNNER_GLOBALS = globals()


class Wire:
    """The connection to the worker. The function's standard input is empty, and its standard
    output goes to standard error."""

    def __init__(self):
        # Nothing is read ahead, so that an event loop can poll the descriptor for the next frame.
        self.source = io.BufferedReader(io.FileIO(os.dup(0), closefd=False), 1)
        self.sink = open(os.dup(1), "wb", closefd=False)  # ends with the process, not before
        self.lock = _thread.allocate_lock()
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        os.dup2(2, 1)
        for stream in (sys.stdout, sys.stderr):
            stream.reconfigure(line_buffering=True, errors="backslashreplace")

    def receive(self):
        """Returns a frame's type, request ID and content. The type is empty at the end of the input."""
        header = self.source.read(HEADER.size)
        if len(header) < HEADER.size:
            return b"", 0, None
        frame_type, request, size = HEADER.unpack(header)
        if frame_type == b"T":
            return frame_type, request, [read_table(self.source)]
        if frame_type == b"B":
            return frame_type, request, self.source.read(size)
        return frame_type, request, pickle.loads(self.source.read(size)) if size else None

    def send(self, frame_type, request, content):
        with self.lock:
            self.sink.write(HEADER.pack(frame_type, request, len(content)))
            self.sink.write(content)
            if frame_type not in b"RS":
                self.sink.flush()

    def send_done(self, request, calls=0, size=0, error=None, kind="raised"):
        """Sends the D frame, which ends a request."""
        self.send(b"D", request, prepare_done(calls, size, error, kind))


def prepare_done(calls: int, size: int, error: "BaseException | None", kind: str) -> bytes:
    """Flushes the function's output, and returns the content of a D frame. It may run the user's code."""
    for stream in (sys.stdout, sys.stderr):  # an incomplete line must not end up in a later job's log
        try:
            stream.flush()
        except Exception:  # the function has closed or replaced the stream
            pass
    return DONE_COUNTS.pack(calls, size) + (b"" if error is None else encode_failure(error, kind))


class Results:
    """Sends the results of one request in chunks. Each result is pickled immediately, because the
    function may change it afterwards."""

    reduced = False  # whether any result so far has needed a reducer, in which case apply_shortcuts saves time
    row_iterable_types = (list, type(_ for _ in ()))  # list and generator, whose items are passed directly to add

    def __init__(self, wire, request):
        self.wire, self.request, self.sent = wire, request, 0
        self.pickled = io.BytesIO()
        self.pickler = pickler(self.pickled)

    def add_returned(self, result):
        """Adds the value that a call has returned."""
        if is_record(result) or is_number(result):
            self.add(result)
        elif isinstance(result, list) or hasattr(result, "__next__"):
            for row in result:
                self.add(row)
        elif result is not None:
            raise Refused("it returned a value of type %s; return a dict, a str, a number or None, or yield them: %s" % (type_name(result), preview(result)))

    def add(self, row):
        if type(row) is not dict and not is_record(row):
            if not is_number(row):
                raise Refused("it gave a value of type %s; a record is a dict, a str or a number: %s" % (type_name(row), preview(row)))
            row = {"value": row}
        try:
            self.pickler.dump(apply_shortcuts(row) if self.reduced else row)
        except Exception as error:
            raise unwritable_error(row, error) from None
        if self.pickled.tell() >= FLUSH_BYTES:
            self.flush()

    def add_tables(self, result):
        """Adds pickles that are each an Arrow table, a list of names with their columns, or a record."""
        for table in tables(result):
            try:
                self.pickler.dump(table)
            except Exception as error:
                raise unwritable_error(result, error) from None
            if self.pickled.tell() >= FLUSH_BYTES:
                self.flush()

    def flush(self):
        """Sends the buffered results, and returns the number of bytes sent so far."""
        if self.pickler.reduced:
            Results.reduced = True
        if self.pickled.tell():
            self.wire.send(b"R", self.request, self.pickled.getvalue())
            self.sent += self.pickled.tell()
            self.clear()
        return self.sent

    def clear(self) -> None:
        self.pickled.seek(0)
        self.pickled.truncate()


class CodecResults(Results):
    """The results of a module that has a codec: exactly one for each call, of any type. All
    results of a request become one record, which is much cheaper than a record for each."""

    codec = None  # the module's __millrace_codec__; see the comment of python.go

    def __init__(self, wire, request):
        super().__init__(wire, request)
        self.values = []

    def add_returned(self, result):
        self.values.append(self.codec.encode(result))

    def flush(self):
        if self.values:
            self.pickler.dump(self.codec.join(self.values))
            self.values.clear()
        return super().flush()


SCALARS = frozenset((int, float, bool, type(None)))  # small and immutable, so they are buffered without encoding


def is_number(value):
    """Reports whether a value is one number or bool, also a Decimal or one of numpy's."""
    return hasattr(value, "__float__") and not hasattr(value, "__len__")


def unwritable_error(row, error):
    """Returns the error for a result that can't be pickled. It fails the job, so an error that has nothing to do
    with the result's type is returned unchanged."""
    if isinstance(error, (OSError, MemoryError)) or type(error).__name__ == "BadRecord":  # for example, from reading a file lazily
        return error
    why = error_text(error) if isinstance(error, Refused) else brief(error)
    return Refused("the result of it can't be written: %s: %s" % (why, preview(row)))


def is_pending(result):
    return hasattr(result, "__await__") or hasattr(result, "__aiter__")


async def await_results(pending, results):
    """Adds the results of a coroutine or an asynchronous generator."""
    result = await pending if hasattr(pending, "__await__") else pending
    if not hasattr(result, "__aiter__"):
        results.add_returned(result)
    elif isinstance(results, CodecResults):
        from copy import deepcopy  # the function may change a value after it has yielded it
        results.add_returned([deepcopy(row) async for row in result])
    else:
        async for row in result:
            results.add(row)


class TimedOut(BaseException):
    """Interrupts a call. `except Exception` in the function doesn't catch it."""


def raise_timeout(_, frame):
    """Handles SIGALRM. It interrupts only the user's code, because the runner may be in the middle of writing a frame."""
    if frame.f_globals is not RUNNER_GLOBALS:
        raise TimedOut()
    _signal.setitimer(_signal.ITIMER_REAL, 0.001)  # try again in a millisecond


def timeout_kind(threads_before):
    """Classifies an interrupted call. It is stuck if its work may continue in a new thread or in an executor."""
    for frame in sys._current_frames().values():
        while frame:
            if frame.f_code.co_name == "run" and frame.f_globals.get("__name__") == "concurrent.futures.thread":
                return "stuck"
            frame = frame.f_back
    return "stuck" if _thread._count() > threads_before else "timeout"


class Serial:
    """Answers one request at a time, in the main thread."""

    def __init__(self, wire, settings):
        self.wire, self.loop = wire, None
        self.timeout, self.window = settings["timeout"], settings["window"]

        # The cursor is two integers in shared memory, which the worker reads if a call is slow or crashes.
        # cursor[0] is the index of the current record. cursor[1] is a request's ID while its calls are running.
        try:
            page = mmap.mmap(settings["cursor"], 8)
            os.close(settings["cursor"])
        except (OSError, ValueError):  # a wrapper script around the interpreter has closed the descriptor
            page = bytearray(8)
        self.cursor = memoryview(page).cast("I")

        self.request, self.fetch_lock = None, _thread.allocate_lock()
        self.function, self.asynchronous = load_function(settings, self.wait)

    def fetch(self, request):
        """Requests the contents of a request's files from the worker. Any thread may call it while that request runs."""
        with self.fetch_lock:
            if request == self.request:
                self.wire.send(b"F", request, b"")
                return self.wire.receive()[2]

    def serve(self):
        for_records = (self.call_each_with_codec, CodecResults) if CodecResults.codec else (self.call_each, Results)
        while True:
            frame_type, request, arguments = self.wire.receive()
            if not frame_type:
                return

            call, results_class = for_records if frame_type == b"C" else (self.call_once, TableResults)
            if self.timeout:  # every call of the request starts within the window
                _signal.signal(_signal.SIGALRM, raise_timeout)
                _signal.setitimer(_signal.ITIMER_REAL, self.timeout + self.window)
            self.request = request
            threads_before = _thread._count()
            calls, size, error = call(arguments, results_class(self.wire, request))

            with self.fetch_lock:
                self.request = None
            if self.timeout:
                _signal.signal(_signal.SIGALRM, lambda *_: None)
                _signal.setitimer(_signal.ITIMER_REAL, 0)
            self.cursor[1] = 0

            kind = timeout_kind(threads_before) if isinstance(error, TimedOut) else "raised"
            done = prepare_done(calls, size, error, kind)
            self.cursor[0] = 0  # only now, because a crash or a hang up to here belongs to the last record
            self.wire.send(b"D", request, done)
            del arguments, error  # free the batch before waiting for the next one

    def call_each(self, groups, results):
        """Calls the function until a call fails or the window is over. Returns the number of
        finished calls, the bytes of their results, and the error. This is the hot loop, so it
        inlines the common case of Results.add."""
        function, cursor, now = self.function, self.cursor, time.monotonic
        dump, tell, reduced = results.pickler.dump, results.pickled.tell, results.reduced
        sent = buffered = 0
        deadline = now() + self.window
        cursor[1] = self.request

        try:
            for group in groups:
                # The loop stores each record's index directly in the shared cursor.
                for cursor[0], record in enumerate(pickle.loads(group), cursor[0]):
                    # The first record is always processed. The cursor must advance before the
                    # deadline is checked; call_release.go explains why.
                    if now() > deadline and cursor[0]:
                        return cursor[0], results.flush(), None

                    result = function(record)
                    if result is None:
                        continue

                    kind = type(result)
                    if kind is dict or kind is str:
                        try:
                            dump(apply_shortcuts(result) if reduced else result)
                        except Exception as error:
                            raise unwritable_error(result, error) from None
                    else:
                        self.add_returned(result, results)
                        sent = results.sent

                    buffered = tell()
                    if buffered >= FLUSH_BYTES:
                        sent, buffered = results.flush(), 0
                        if sent >= MAX_RESPONSE_BYTES:
                            deadline = 0  # end the request before the next call
                cursor[0] += 1
        except BaseException as error:
            results.flush()
            return cursor[0], sent + buffered, error
        return cursor[0], results.flush(), None

    def call_each_with_codec(self, groups, results):
        """Like call_each, but for a module that has a codec."""
        cursor, now, values, codec = self.cursor, time.monotonic, results.values, results.codec
        deadline, size = now() + self.window, 0
        cursor[1] = self.request
        try:
            for group in groups:
                function, records = codec.bind(self.function, pickle.loads(group))
                for cursor[0], record in enumerate(records, len(values)):
                    if now() > deadline and values:
                        return self.finish_codec_calls(results, None)

                    result = function(record)
                    if type(result) in SCALARS:
                        values.append(result)
                        continue

                    if is_pending(result):
                        self.wait(await_results(result, results))
                    else:
                        values.append(codec.encode(result))
                    size += len(values[-1])
                    if size >= FLUSH_BYTES:
                        deadline = 0  # end the request before the next call
        except BaseException as error:
            return self.finish_codec_calls(results, error)
        return self.finish_codec_calls(results, None)

    def finish_codec_calls(self, results, error):
        if self.timeout:  # the calls are over, and the codec must not be interrupted
            _signal.signal(_signal.SIGALRM, lambda *_: None)
        return len(results.values), results.flush(), error

    def call_once(self, arguments, results):
        try:
            self.add_returned(self.function(*arguments), results)
            return 1, results.flush(), None
        except BaseException as error:
            return 0, 0, error

    def add_returned(self, result, results):
        if type(result) in results.row_iterable_types:
            for row in result:
                results.add(row)
        elif is_pending(result):
            self.wait(await_results(result, results))
        else:
            results.add_returned(result)

    def wait(self, coroutine):
        """Runs a coroutine. All calls share one event loop, because an async client is bound to the loop that created it."""
        import asyncio
        if self.loop is None:
            self.loop = asyncio.new_event_loop()
            asyncio.set_event_loop(self.loop)
        task = self.loop.create_task(coroutine)
        try:
            return self.loop.run_until_complete(task)
        finally:
            if task.cancel():  # the call has timed out
                self.loop.run_until_complete(asyncio.wait([task]))


def encode_failure(error, kind):
    """Encodes a failure for the D frame."""
    if isinstance(error, Refused):
        parts = error.kind, error_text(error), ""
    elif CodecResults.codec and type(error).__name__ == "Unwritable":
        parts = "fatal", error_text(error), ""
    elif any(base.__name__ == "BadRecord" for base in type(error).__mro__):
        parts = "bad", error_text(error), ""
    else:
        kind, reason = classify_with_versions(error, kind)
        parts = kind, reason, traceback_of(error)
    parts += (kind if kind == "timeout" else failure_site(error),)  # a timeout interrupts an arbitrary line
    return b"\0".join(part.replace("\0", "").encode("utf-8", "replace") for part in parts)


def failure_site(error):
    """Returns an error's type and the line that raised it."""
    place, entry = "", error.__traceback__
    while entry:
        place = "%s:%s" % (entry.tb_frame.f_code.co_filename, entry.tb_lineno)
        entry = entry.tb_next
    return type(error).__name__ + " " + place


# The formatted stacks of recent failures. Formatting parses the source lines, which takes most of a failed call's time.
FORMATTED_STACKS = {}
MAX_FORMATTED_STACKS = 100


def traceback_of(error):
    """Returns Python's own report of an error, without the lines of this program."""
    try:
        import linecache
        import traceback
        for path, text in SourceImporter.texts.items():  # the file on this machine may differ
            if linecache.cache.get(path, ())[:2] != (len(text), None):
                linecache.cache[path] = (len(text), None, text.splitlines(True), path)
        report = traceback.TracebackException.from_exception(error, lookup_lines=False)

        place = tuple((frame.f_code.co_filename, frame.f_code, offset) for frame, offset in frames_of(error))
        if place not in FORMATTED_STACKS and len(FORMATTED_STACKS) >= MAX_FORMATTED_STACKS:
            FORMATTED_STACKS.clear()
        report.stack[:] = [line for line in report.stack if not line.filename.startswith(("<string>", "<frozen importlib"))]
        stack = FORMATTED_STACKS[place] = FORMATTED_STACKS.get(place) or report.stack.format()
        report.stack.format = lambda **options: stack

        copies = 'File "' + os.environ.get("MILLRACE_MODULE_ROOT", "")  # name the user's own files instead
        return "".join(report.format()).replace(copies, 'File "')[-8000:]
    except Exception:  # one of the user's modules shadows a standard module
        return ""


def load_function(settings, wait):
    """Returns the function to call, and whether it is asynchronous. wait runs a coroutine."""
    if sys.version_info < (3, 8):
        raise Refused("Python is %s, and must be 3.8 or later" % sys.version.split()[0], "ineligible")
    os.environ.pop("PYTHONSAFEPATH", None)  # not meant for the function's subprocesses
    convert = make_batch_converter(settings["format"]) if settings["batches"] else None
    args = {name: parse_argument(text) for name, text in settings["args"].items()}

    module = run_module(settings)
    reseed()
    owner, name, function = find_function(module, settings["path"], settings["function"])
    CodecResults.codec = None if settings["batches"] else vars(module).get("__millrace_codec__")

    if isinstance(function, type) and not is_record_type(function):
        if "__call__" not in dir(function):
            raise Refused("the class %s has no method __call__: add one, or name a method, as in %s.predict" % (name, name))
        owner, name, function = function, "__call__", function.__call__
    asynchronous = is_async(function)
    if settings["async"] and not wraps_async(function) and declared_kind(settings) != "async":
        raise Refused("the job was planned for an async def, but %s is no longer async: change it back, or start a new job" % settings["function"])

    if needs_instance(owner, name):
        async def make():  # some clients can only be made in a running loop
            return owner(**args)
        function = getattr(wait(make()) if asynchronous else owner(**args), name)
    elif args:
        import functools
        function = functools.partial(function, **args)

    if settings["inputs"] or settings["column"]:
        function = apply_modes(function, settings)
    elif settings["splits"]:
        function = make_split_reader(function, module, settings["columns"])
    return (lambda table: function(convert(table))) if convert else function, asynchronous


def is_record_type(kind):
    """Reports whether a class is a record type such as a dataclass, whose constructor serves as the function."""
    is_row = issubclass(kind, (dict, str, tuple)) or hasattr(kind, "__dataclass_fields__")
    return is_row and "__call__" not in dir(kind)


def needs_instance(owner, name):
    """Reports whether owner.name is an instance method, so that the class must be instantiated first."""
    if not isinstance(owner, type):
        return False
    found = next((vars(base)[name] for base in owner.__mro__ if name in vars(base)), None)
    return hasattr(found, "__get__") and not isinstance(found, (staticmethod, classmethod))


def parse_argument(text):
    import json
    try:
        return json.loads(text)
    except ValueError:
        return text


def find_function(module, path, function):
    """Follows a dotted name. Returns the owner of its last part, that part, and its value."""
    found = module
    for part in function.split("."):
        if not hasattr(found, part):
            names = [k for k, v in vars(module).items() if callable(v) and getattr(v, "__module__", "") == module.__name__]
            raise Refused("%s has no function %s: it has %s" % (path, function, ", ".join(names) or "none"), "missing")
        owner, found = found, getattr(found, part)
    if not callable(found):
        raise Refused("%s in %s is not a function, but a value of type %s" % (function, path, type_name(found)))
    return owner, part, found


def load_failure_kind(error):
    """Returns "ineligible" if another worker might load the function, "raised" if a retry might, and otherwise "fatal"."""
    if isinstance(error, ImportError):
        return "ineligible"
    return "raised" if isinstance(error, (OSError, MemoryError)) else "fatal"


def main(server):
    """Receives the lookup tables, loads the function, and serves requests. server is a class such as Serial."""
    faulthandler.enable()
    wire, named_tables = Wire(), {}
    install_millrace_module(named_tables)
    while True:
        frame_type, request, content = wire.receive()
        if frame_type == b"N":
            table = named_tables[content] = []
        elif frame_type == b"C":
            for group in content:
                table.extend(pickle.loads(group))
        elif frame_type == b"M":
            break
        else:
            return

    try:
        serving = server(wire, content)
    except BaseException as error:
        return wire.send_done(request, error=error, kind=load_failure_kind(error))

    owner = os.getpid()  # a forked child must not use the wire
    HELPERS.fetch = lambda request: serving.fetch(request) if os.getpid() == owner else None
    wire.send_done(request, serving.asynchronous, sys.version_info[1])
    serving.serve()
