"""Sends calls of deployed functions to the leader, and repeats them through a failover.

A `Caller` sends all calls along its current `_Route`, which is one coordinator's address with a connection
for threads and one for each event loop. When a coordinator fails or turns out to be a standby, the first call
to notice replaces the route. The old route's connections close once their last call has dropped them, so a
switch interrupts nothing. A renewed certificate replaces the route in the same way.

`call` and `call_async` differ only in how they wait. `_recover` decides what follows a failure.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import os
import random
import threading
import time
import weakref
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any

try:
    import grpc
    from google.rpc import error_details_pb2, status_pb2

    from ._call_items import CallItems
except ImportError as error:
    raise ImportError(f"call needs the extra grpc ({error}): pip install 'pymillrace[grpc]'") from error

from ._endpoint import Endpoint, connection_flags, logger, look_up
from ._errors import JobError, call_error

_METHOD = "/millrace.v1.JobService/Call"
_CHANNEL_OPTIONS = (
    # A frozen coordinator keeps its connections open, so only pings reveal it. It accepts one every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.min_reconnect_backoff_ms", 5_000),  # despite its name, this is the timeout for connecting
    # A new channel must really connect again, so that a load balancer can choose another coordinator.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.enable_retries", 0),
    ("grpc.max_metadata_size", 32 << 10),  # an error's details may exceed the default
)

_MIN_PAUSE, _MAX_PAUSE = 0.05, 0.5  # seconds between the attempts of a call
_MIN_LOOKUP_PAUSE, _MAX_LOOKUP_PAUSE = 1.0, 30.0  # seconds between the runs of the binary
_OUTAGE_WARNING_SECONDS = 5.0
_MAX_TIMEOUT_SECONDS = 1e9  # gRPC treats a much larger timeout as one that has expired

# An error without a coordinator's details comes from the connection, and is retried unless it is listed here.
_FINAL_TRANSPORT_CODES = {
    grpc.StatusCode.DEADLINE_EXCEEDED: "TIMEOUT",
    grpc.StatusCode.RESOURCE_EXHAUSTED: "FULL",
    grpc.StatusCode.UNAUTHENTICATED: "FORBIDDEN",
    grpc.StatusCode.PERMISSION_DENIED: "FORBIDDEN",
    grpc.StatusCode.UNIMPLEMENTED: "INVALID",
}
# Envoy's own timeouts have these messages. Their code may be DEADLINE_EXCEEDED while the caller has time.
_ENVOY_TIMEOUT_MESSAGES = ("stream timeout", "upstream request timeout")
# The binary's errors that waiting doesn't cure, such as a refused or an expired certificate.
_FINAL_LOOKUP_CODES = ("FORBIDDEN", "INVALID", "FAILED")

_Loop = asyncio.AbstractEventLoop | None  # None stands for all threads that block


class _Route:
    """One coordinator's address and the credentials for it, with the connections that calls have opened."""

    def __init__(self, endpoint: Endpoint, address: str) -> None:
        self.endpoint = endpoint
        self.address = address
        self.created_at = time.monotonic()
        self.stubs: dict[_Loop, Any] = {}
        self._channels: dict[_Loop, Any] = {}

    def open_stub(self, loop: _Loop) -> Any:
        """Returns the RPC for a loop, on a new channel if necessary. It drops those of closed loops."""
        global _has_used_asyncio
        if _is_grpc_broken_by_fork:
            raise RuntimeError(
                "this process was forked after a call with asyncio, which gRPC doesn't survive: "
                'make the first call after the fork, or use the start method "spawn"'
            )

        with _lock:
            if loop in self.stubs:
                return self.stubs[loop]
            for closed in [other for other in self.stubs if other and other.is_closed()]:
                del self.stubs[closed], self._channels[closed]

            _has_used_asyncio |= bool(loop)
            library, proxy = grpc.aio if loop else grpc, self.endpoint.proxy
            options = [
                *_CHANNEL_OPTIONS,
                ("grpc.http_proxy", proxy) if proxy else ("grpc.enable_http_proxy", 0),
            ]
            if keys := self.endpoint.credentials:
                options.append(("grpc.ssl_target_name_override", "coordinator"))
                channel = library.secure_channel(
                    f"dns:///{self.address}", grpc.ssl_channel_credentials(*keys), options
                )
            else:
                channel = library.insecure_channel(f"dns:///{self.address}", options)
            self._channels[loop] = channel
            self.stubs[loop] = channel.unary_unary(_METHOD)
            return self.stubs[loop]


class _Attempts:
    """The deadline of one call, and the failures of its current request."""

    __slots__ = ("count", "deadline", "failing_since", "last_error", "name")

    def __init__(self, name: str, timeout: float | timedelta | None) -> None:
        if not isinstance(name, str):
            raise TypeError(f"call takes the name of a deployed function, not {name!r}: use map to send code")
        self.name = name
        self.deadline = None if timeout is None else time.monotonic() + _to_seconds(timeout)
        self.count = 0
        self.failing_since = 0.0
        self.last_error = ""

    def remaining(self) -> float | None:
        """Returns the seconds until the deadline, and raises the call's error once it has passed."""
        if self.deadline is None:
            return None
        if (seconds := self.deadline - time.monotonic()) <= 0:
            raise self.timeout_error()
        return seconds

    def timeout_error(self) -> JobError:
        cause = f"; the last attempt failed with: {self.last_error}" if self.count else ""
        return call_error("TIMEOUT", f"the call of {self.name} has exceeded its timeout{cause}")

    def next_pause(self, error: str, at_least: float = 0.0) -> float:
        """Counts a failure, and returns a pause with jitter, so that refused calls don't return together."""
        if not self.count:
            self.failing_since = time.monotonic()
        backoff = min(_MIN_PAUSE * 2.0 ** min(self.count, 10), _MAX_PAUSE)
        self.count += 1
        self.last_error = error
        return max(at_least, backoff / 2) + _random.uniform(0, backoff / 2)


def _to_seconds(timeout: float | timedelta) -> float:
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if isinstance(seconds, str) or math.isnan(seconds):
        raise TypeError(f"timeout={timeout!r}: a call takes a number of seconds, a timedelta or None")
    return min(float(seconds), _MAX_TIMEOUT_SECONDS)


class Caller:
    """Makes the calls of one client, from any number of threads and event loops."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._flags = connection_flags(options)
        self._labels = _to_labels(options.get("label"))
        self._reset()
        _callers.add(self)

    def _reset(self) -> None:
        self._route: _Route | None = None  # None until a coordinator has answered the binary
        self._silent_routes = 0  # how many routes in a row have failed without a coordinator's answer
        self._next_warning_at = 0.0
        self._lookup: concurrent.futures.Future[Exception | None] | None = None  # the run in progress
        self._lookup_pause = _MIN_LOOKUP_PAUSE
        self._next_lookup_at = 0.0
        self._refusals: list[JobError] = []  # the final errors of the last two lookups, if they had any

    def call(
        self,
        name: str,
        items: Iterable[Any],
        timeout: float | timedelta | None,
        label: Mapping[str, str] | None,
        return_exceptions: bool,
    ) -> list[Any]:
        attempts, call = _Attempts(name, timeout), CallItems(items, return_exceptions)
        labels = self._labels if label is None else _to_labels(label)
        while call.parts:
            if not (route := self._route):
                lookup = self._start_lookup()
                concurrent.futures.wait([lookup], attempts.remaining())
                _raise_if_failed(lookup)
                continue

            stub = route.stubs.get(None) or route.open_stub(None)
            request = call.next_request(name, route.endpoint.user, labels)
            try:
                response = stub(request, timeout=attempts.remaining())
            except grpc.RpcError as error:
                time.sleep(self._recover(route, error, attempts))
            else:
                attempts.count = 0
                call.record_response(response)
        return call.values

    async def call_async(
        self,
        name: str,
        items: Iterable[Any],
        timeout: float | timedelta | None,
        label: Mapping[str, str] | None,
        return_exceptions: bool,
    ) -> list[Any]:
        attempts, call = _Attempts(name, timeout), CallItems(items, return_exceptions)
        labels = self._labels if label is None else _to_labels(label)
        loop = asyncio.get_running_loop()
        while call.parts:
            if not (route := self._route):
                lookup = self._start_lookup()
                await _wait_async(lookup, attempts.remaining())
                _raise_if_failed(lookup)
                continue

            stub = route.stubs.get(loop) or route.open_stub(loop)
            request = call.next_request(name, route.endpoint.user, labels)
            try:
                response = await stub(request, timeout=attempts.remaining())
            except grpc.RpcError as error:
                await asyncio.sleep(self._recover(route, error, attempts))
            else:
                attempts.count = 0
                call.record_response(response)
        return call.values

    def _recover(self, route: _Route, error: Any, attempts: _Attempts) -> float:
        """Returns the pause before the next attempt, or raises the call's error if that would be in vain."""
        message = error.details() or error.code().name
        reason, leader, retry_delay = _read_details(error)
        code = reason or _FINAL_TRANSPORT_CODES.get(error.code(), "UNAVAILABLE")
        if not reason and message in _ENVOY_TIMEOUT_MESSAGES:
            code = "UNAVAILABLE"
        if code == "TIMEOUT" and attempts.deadline is not None:
            raise attempts.timeout_error() from None

        if retry_delay is not None:
            pause = attempts.next_pause(message, retry_delay)
        elif code not in ("UNAVAILABLE", "NOT_LEADER"):
            raise call_error(code, message) from None
        elif not self._leave_route(route, leader, was_answered=bool(reason)):
            pause = _MIN_PAUSE
        else:
            if not reason:
                self._check_for_refusal(route)
            pause = attempts.next_pause(message)
            if attempts.count == 1:  # the new route is worth trying at once
                pause = 0.0
            self._warn_about_outage(route, attempts)
        return min(pause, attempts.remaining() or math.inf)

    def _leave_route(self, failed: _Route, leader: str, was_answered: bool) -> bool:
        """Switches to the named leader or to the next address, unless another call has already done so.

        It returns False if the route is too new to leave, because many waiting calls would otherwise open a
        flood of connections during an outage.
        """
        with _lock:
            if self._route is not failed:
                return True
            if not leader and time.monotonic() - failed.created_at < _MIN_PAUSE:
                return False

            # The list rotates independently of redirects, so that a leader that this client can't reach
            # doesn't keep it from trying every address.
            servers = failed.endpoint.servers
            if failed.address == servers[0]:
                servers.append(servers.pop(0))
            self._route = _Route(failed.endpoint, leader or servers[0])
            self._silent_routes = 0 if was_answered else self._silent_routes + 1
            return True

    def _check_for_refusal(self, route: _Route) -> None:
        """Asks the binary for the cause if no address answers, and raises its error if that is final.

        To gRPC, a refused certificate looks like an outage. The binary also finds addresses that have
        changed. Its error counts only if it recurs, because a certificate file may be half written.
        """
        if self._silent_routes <= len(route.endpoint.servers):
            return
        if time.monotonic() >= self._next_lookup_at:
            self._start_lookup()
        elif len(refusals := self._refusals) == 2:
            raise call_error(refusals[-1].code, str(refusals[-1])) from None

    def _warn_about_outage(self, route: _Route, attempts: _Attempts) -> None:
        now = time.monotonic()
        if now - attempts.failing_since >= _OUTAGE_WARNING_SECONDS and now >= self._next_warning_at:
            self._next_warning_at = now + 60
            logger.warning(
                "calls are waiting for the coordinator at %s: %s", route.address, attempts.last_error
            )

    def _start_lookup(self) -> concurrent.futures.Future[Exception | None]:
        """Runs the binary in a thread, unless it is running already. The future's result is its error."""
        with _lock:
            if not (lookup := self._lookup):
                lookup = concurrent.futures.Future()
                lookup.set_running_or_notify_cancel()  # so that one caller can't cancel it for all
                threading.Thread(
                    target=self._look_up, args=[lookup], name="millrace-lookup", daemon=True
                ).start()
                self._lookup = lookup
            return lookup

    def _look_up(self, lookup: concurrent.futures.Future[Exception | None]) -> None:
        failure = None
        try:
            self._use_endpoint(look_up(self._flags))
        except Exception as error:
            failure = error.with_traceback(None)

        with _lock:
            if isinstance(failure, JobError) and failure.code in _FINAL_LOOKUP_CODES:
                self._refusals = [*self._refusals[-1:], failure]
            else:
                self._refusals = []
            self._next_lookup_at = time.monotonic() + self._lookup_pause
            self._lookup_pause = min(2 * self._lookup_pause, _MAX_LOOKUP_PAUSE)
            self._lookup = None
        if failure and self._route:
            logger.warning("%s", failure)
        lookup.set_result(failure)

    def _use_endpoint(self, endpoint: Endpoint) -> None:
        with _lock:
            old = self._route
            self._lookup_pause = _MIN_LOOKUP_PAUSE
            if not old or self._silent_routes > len(old.endpoint.servers):
                self._route = _Route(endpoint, endpoint.servers[0])
            elif endpoint.credentials != old.endpoint.credentials:
                self._route = _Route(endpoint, old.address)
            else:
                old.endpoint = endpoint
            self._silent_routes = 0
        if endpoint.credentials and not (old and old.endpoint.credentials):
            arguments = [weakref.ref(self)]
            threading.Thread(
                target=_keep_logged_in, args=arguments, name="millrace-login", daemon=True
            ).start()


def _keep_logged_in(reference: weakref.ref[Caller]) -> None:
    """Refreshes a caller's credentials, even while it makes no calls, until it is garbage collected."""
    while (caller := reference()) and (route := caller._route) and route.endpoint.credentials:
        if time.monotonic() >= caller._next_lookup_at and route.endpoint.is_stale():
            caller._start_lookup().result()
        del caller, route
        time.sleep(_MIN_LOOKUP_PAUSE)


async def _wait_async(lookup: concurrent.futures.Future[Any], timeout: float | None) -> None:
    waiter = asyncio.wrap_future(lookup)
    try:
        await asyncio.wait([waiter], timeout=timeout)
    finally:
        waiter.cancel()  # otherwise the lookup would try to wake a loop that may have closed


def _raise_if_failed(lookup: concurrent.futures.Future[Exception | None]) -> None:
    failure = lookup.result() if lookup.done() else None
    if isinstance(failure, JobError):
        raise call_error(failure.code, str(failure))  # each caller gets its own traceback
    if failure:
        raise failure


def _to_labels(label: Mapping[str, str] | None) -> dict[str, str]:
    if not isinstance(label, Mapping | None):
        raise TypeError(f'label={label!r}: a call takes a dict, such as {{"zone": "east"}}')
    return {name: str(value) for name, value in (label or {}).items() if value is not None}


def _read_details(error: Any) -> tuple[str, str, float | None]:
    """Returns a coordinator's reason for an error, the leader that it names, and its retry delay."""
    reason, leader, retry_delay = "", "", None
    for key, value in error.trailing_metadata() or ():
        if key != "grpc-status-details-bin":
            continue
        for detail in status_pb2.Status.FromString(value).details:
            info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
            if detail.Unpack(info) and info.domain == "millrace":
                reason, leader = info.reason, info.metadata.get("leader", "")
            elif detail.Unpack(retry):
                retry_delay = retry.retry_delay.ToNanoseconds() / 1e9
    return reason, leader, retry_delay


_lock = threading.RLock()  # guards routes and lookups, but is not taken by a call that succeeds
_random = random.SystemRandom()  # the shared generator would disturb a program that has seeded it
_callers: weakref.WeakSet[Caller] = weakref.WeakSet()
_inherited_routes: list[_Route | None] = []
_has_used_asyncio = _is_grpc_broken_by_fork = False


def _reset_after_fork() -> None:
    """Lets a forked child connect anew. It keeps its parent's channels, since closing them could hang."""
    global _lock, _is_grpc_broken_by_fork
    _lock = threading.RLock()
    _is_grpc_broken_by_fork = _has_used_asyncio
    for caller in _callers:
        _inherited_routes.append(caller._route)
        caller._reset()


os.register_at_fork(after_in_child=_reset_after_fork)
