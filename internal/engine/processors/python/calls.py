# Loads a function of a user's module, and calls it at the worker's request. The worker decides
# about retries, the rate and the end of a batch. python.go joins the .py files to one program.
#
# A frame starts with a letter, the number of its request, and the length of its content.
# The worker sends:
#   I  the requirements, if any, which requirements.py installs before this program starts
#   P  the source of this program, which boot.py reads
#   K  its cached bytecode, if any; boot.py answers with a frame K, which is empty unless it had to compile
#   N  a table's name, pickled; the frames C up to the next N or M have its records
#   M  the request to load the module, with pickled settings; its answer counts one call if the function is async,
#      and has Python's minor version in place of the bytes
#   C  the request to call the function for each record; a pickled list of pickled groups
#   T  the request to call the function once; an Arrow IPC stream or a message of arguments.py follows the empty frame
#   X  the cancellation of a request; only in a shared process
#   F  the pickled list of the contents of a request's files; a text or None if it can't have them
# The answer to a request is:
#   F  the question for those contents, at most once
#   R  a piece of the results, any number of times: whole pickles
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
        # Nothing is read ahead, so an event loop sees whether a frame waits.
        self.source = io.BufferedReader(io.FileIO(os.dup(0), closefd=False), 1)
        self.sink = open(os.dup(1), "wb", closefd=False)  # ends with the process, not before
        self.lock = _thread.allocate_lock()
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        os.dup2(2, 1)
        for stream in (sys.stdout, sys.stderr):
            stream.reconfigure(line_buffering=True, errors="backslashreplace")

    def receive(self):
        """Returns a frame's letter, request and content. The letter is empty at the end."""
        header = self.source.read(HEADER.size)
        if len(header) < HEADER.size:
            return b"", 0, None
        frame_type, request, size = HEADER.unpack(header)
        if frame_type == b"T":
            return frame_type, request, [read_table(self.source)]
        return frame_type, request, pickle.loads(self.source.read(size)) if size else None

    def send(self, frame_type, request, content):
        with self.lock:
            self.sink.write(HEADER.pack(frame_type, request, len(content)))
            self.sink.write(content)
            if frame_type not in b"RS":
                self.sink.flush()

    def send_done(self, request, calls=0, size=0, error=None, kind="raised"):
        for stream in (sys.stdout, sys.stderr):  # an incomplete line must not end up in a later job's log
            try:
                stream.flush()
            except Exception:  # the function has closed or replaced the stream
                pass
        self.send(b"D", request, DONE_COUNTS.pack(calls, size) + (b"" if error is None else encode_failure(error, kind)))


class Results:
    """Sends the results of one request in pieces. Each result is pickled at once, because the
    function may change it afterwards."""

    reduced = False  # whether the function's results have values that are not plain
    row_iterable_types = (list, type(_ for _ in ()))  # the types whose items go straight to add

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
        """Sends the waiting results, and returns the bytes that were sent so far."""
        if self.pickler.reduced:
            Results.reduced = True
        if self.pickled.tell():
            self.wire.send(b"R", self.request, self.pickled.getvalue())
            self.sent += self.pickled.tell()
            self.pickled.seek(0)
            self.pickled.truncate()
        return self.sent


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


SCALARS = frozenset((int, float, bool, type(None)))  # small and immutable, so they wait unencoded


def is_number(value):
    """Reports whether a value is one number or bool, also a Decimal or one of numpy's."""
    return hasattr(value, "__float__") and not hasattr(value, "__len__")


def unwritable_error(row, error):
    """Returns the error for a result that can't be pickled. It fails the job, unless the type is not its cause."""
    if isinstance(error, (OSError, MemoryError)) or type(error).__name__ == "BadRecord":  # as from a file that is read late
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
    elif CodecResults.codec:
        from copy import deepcopy  # the function may change a value after it has yielded it
        results.add_returned([deepcopy(row) async for row in result])
    else:
        async for row in result:
            results.add(row)


class TimedOut(BaseException):
    """Interrupts a call. `except Exception` in the function doesn't catch it."""


def raise_timeout(_, frame):
    if frame.f_globals is not RUNNER_GLOBALS:
        raise TimedOut()
    _signal.setitimer(_signal.ITIMER_REAL, 0.001)  # a frame may be half written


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
        # The worker reads the index of the current record here if a call is slow or crashes.
        # A second number is 1 from the start of a window until its calls have ended.
        try:
            page = mmap.mmap(settings["cursor"], 8)
            os.close(settings["cursor"])
        except (OSError, ValueError):  # a script around the interpreter has closed the file
            page = bytearray(8)
        self.cursor = memoryview(page).cast("I")
        self.request, self.fetch_lock = None, _thread.allocate_lock()
        self.function, self.asynchronous = load_function(settings, self.wait)

    def fetch(self, request):
        """Returns the content of the frame F. Any thread may ask while the request runs."""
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
            call, results = for_records if frame_type == b"C" else (self.call_once, TableResults)
            if self.timeout:  # every call of the request starts within the window
                _signal.signal(_signal.SIGALRM, raise_timeout)
                _signal.setitimer(_signal.ITIMER_REAL, self.timeout + self.window)
            self.request = request
            threads = _thread._count()
            outcome = call(arguments, results(self.wire, request))
            with self.fetch_lock:
                self.request = None
            if self.timeout:
                _signal.signal(_signal.SIGALRM, lambda *_: None)
                _signal.setitimer(_signal.ITIMER_REAL, 0)
            self.cursor[1] = 0
            self.cursor[0] = 0
            kind = timeout_kind(threads) if isinstance(outcome[2], TimedOut) else "raised"
            self.wire.send_done(request, *outcome, kind)
            del arguments, outcome

    def call_each(self, groups, results):
        """Calls the function until a call fails or the window is over. Returns the number of
        finished calls, the bytes of their results, and the error. This is the hot loop, so it
        repeats the common case of Results.add."""
        function, cursor, now = self.function, self.cursor, time.monotonic
        dump, tell, reduced = results.pickler.dump, results.pickled.tell, results.reduced
        sent = buffered = 0
        deadline = now() + self.window
        cursor[1] = 1
        try:
            for group in groups:
                for cursor[0], record in enumerate(pickle.loads(group), cursor[0]):
                    if now() > deadline and cursor[0]:  # after the cursor has moved: see call_release.go
                        return cursor[0], results.flush(), None
                    result = function(record)
                    if result is not None:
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
                                deadline = 0
                cursor[0] += 1
        except BaseException as error:
            results.flush()
            return cursor[0], sent + buffered, error
        return cursor[0], results.flush(), None

    def call_each_with_codec(self, groups, results):
        """Is call_each for a module that has a codec."""
        cursor, now, values, codec = self.cursor, time.monotonic, results.values, results.codec
        deadline, size = now() + self.window, 0
        cursor[1] = 1
        try:
            for group in groups:
                function, records = codec.bind(self.function, pickle.loads(group))
                for cursor[0], record in enumerate(records, len(values)):
                    if now() > deadline and values:
                        return self.finish_codec_calls(results, None)
                    result = function(record)
                    if type(result) in SCALARS:
                        values.append(result)
                    else:
                        if is_pending(result):
                            self.wait(await_results(result, results))
                        else:
                            values.append(codec.encode(result))
                        size += len(values[-1])
                        if size >= FLUSH_BYTES:
                            deadline = 0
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
        """Runs a coroutine. All calls have the same loop, because clients are bound to theirs."""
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
    """Returns a failure as the frame D has it."""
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


def traceback_of(error):
    """Returns Python's own report of an error, without the lines of this program."""
    try:
        import linecache
        import traceback
        for path, text in SourceImporter.texts.items():  # the file on this machine may differ
            linecache.cache[path] = (len(text), None, text.splitlines(True), path)
        report = traceback.TracebackException.from_exception(error)
        report.stack[:] = [line for line in report.stack if not line.filename.startswith(("<string>", "<frozen importlib"))]
        copies = 'File "' + os.environ.get("MILLRACE_MODULE_ROOT", "")  # name the user's own files instead
        return "".join(report.format()).replace(copies, 'File "')[-8000:]
    except Exception:  # a module of the user's hides one of Python's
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
        raise Refused("the job was planned for an async def, and %s is none: change it back, or start a new job" % settings["function"])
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
    """Reports whether calling a class with a record makes a result."""
    is_row = issubclass(kind, (dict, str, tuple)) or hasattr(kind, "__dataclass_fields__")
    return is_row and "__call__" not in dir(kind)


def needs_instance(owner, name):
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
    """Classifies a failure to load: another worker may succeed, another attempt may, or none."""
    if isinstance(error, ImportError):
        return "ineligible"
    return "raised" if isinstance(error, (OSError, MemoryError)) else "fatal"


def main(server):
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
