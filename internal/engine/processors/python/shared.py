# Runs the calls of many batches at once. Each request is one call.
import asyncio
import queue
import select
import threading


class Shared:
    """Answers each request in a task of one event loop. A plain function runs in threads."""

    def __init__(self, wire, settings):
        self.wire, self.timeout = wire, settings["timeout"]
        self.tasks = {}  # by request
        self.fetches = {}  # by request: the queue on which a call waits for its F frame
        self.idle = []  # the inboxes of threads that have no call
        self.loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self.loop)
        allow_many_files()
        self.function, self.asynchronous = load_function(settings, self.loop.run_until_complete)

    def serve(self):
        self.ended = self.loop.create_future()
        self.loop.add_reader(self.wire.source, self.receive_if_ready)
        self.loop.run_until_complete(self.ended)
        running = [task for task in self.tasks.values() if task.cancel()]
        if running:
            self.loop.run_until_complete(asyncio.wait(running))

    def fetch(self, request):
        """Requests the contents of a request's files from the worker. If the caller is a coroutine, it blocks
        the event loop, so this method has to receive the frames itself."""
        inbox = self.fetches[request] = queue.SimpleQueue()
        self.wire.send(b"F", request, b"")
        while threading.current_thread() is threading.main_thread() and inbox.empty():
            if self.ended.done():
                return None
            self.receive()
        return inbox.get()

    def receive_if_ready(self):
        if select.select([self.wire.source], [], [], 0)[0]:  # fetch may have taken the frame
            self.receive()

    def receive(self):
        try:
            frame_type, request, arguments = self.wire.receive()
        except Exception as error:  # the loop would only log it, and the worker would wait forever
            return self.ended.set_exception(error)
        if not frame_type:
            self.loop.remove_reader(self.wire.source)
            self.ended.set_result(None)
        elif frame_type == b"F":
            self.fetches.pop(request).put(arguments)
        elif frame_type != b"X":
            results = (TableResults if frame_type == b"T" else CodecResults if CodecResults.codec else Results)(self.wire, request)
            self.tasks[request] = self.loop.create_task(self.handle_request(request, arguments[0], results))
            self.tasks[request].add_done_callback(lambda _: self.tasks.pop(request))
        elif request in self.tasks:
            self.tasks[request].cancel()

    async def handle_request(self, request, argument, results):
        def call():
            function, records = self.function, pickle.loads(argument) if type(argument) is bytes else [argument]
            if CodecResults.codec:
                function, records = CodecResults.codec.bind(function, records)
            result = function(records[0])
            return result if is_pending(result) else results.add_returned(result)

        def expire():
            nonlocal kind
            kind = "stuck" if in_thread else "timeout"  # a thread can't be interrupted
            self.tasks[request].cancel()

        kind, in_thread = "raised", not self.asynchronous
        threads = _thread._count()
        timer = self.timeout and self.loop.call_later(self.timeout, expire)
        try:
            pending, failure = await self.in_thread(call) if in_thread else (call(), None)
            in_thread = False
            if failure is not None:
                raise failure
            if pending is not None:
                await await_results(pending, results)
            self.wire.send_done(request, 1, results.flush())
        except BaseException as error:
            self.wire.send_done(request, error=error, kind=timeout_kind(threads) if kind == "timeout" else kind)
        if timer:
            timer.cancel()

    def in_thread(self, call):
        """Returns a future of the call's result and error. Unlike those of an executor, the
        threads don't delay the end of the process."""
        if self.idle:
            inbox = self.idle.pop()
        else:
            inbox = queue.SimpleQueue()
            threading.Thread(target=self.work, args=(inbox,), daemon=True).start()
        future = self.loop.create_future()
        inbox.put((call, future))
        return future

    def work(self, inbox):
        def finish(future, outcome):
            self.idle.append(inbox)
            if not future.cancelled():
                future.set_result(outcome)

        while True:
            call, future = inbox.get()
            try:
                outcome = call(), None
            except BaseException as error:
                outcome = None, error
            self.loop.call_soon_threadsafe(finish, future, outcome)


def allow_many_files():
    """Raises the limit on open files, because each call may have a connection."""
    import resource
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 10240)), hard))
    except (OSError, ValueError):
        pass
