"""Client: the same calls on this machine, on a cluster and over ssh."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar, overload

from ._job import Options, Target
from ._readers import Readers
from ._streams import refuse_stream_items

if TYPE_CHECKING:
    from datetime import timedelta

    from typing_extensions import Unpack

    from ._calls import Caller
    from ._map import Results

    class _MapOptions(Options, total=False):
        args: Sequence[Any]
        kwargs: Mapping[str, Any] | None
        threads: bool
        cpus: int | None
        memory: int | str | None
        gpus: float | None


T = TypeVar("T")


class Client(Readers):
    """Runs jobs on a particular cluster or set of hosts.

    Create a client with `connect` or `ssh`, and use its `map`, `read` and `sql` methods as you would the
    top-level functions. A client from `connect` can also `call` the functions that workers offer by name.

    You don't need to close a client. The connections of its calls close when it is garbage collected.
    """

    def __init__(self, target: Target) -> None:
        self._target = target
        self._aio = AsyncClient(target)

    def __reduce__(self) -> tuple[Any, ...]:
        return Client, (self._target,)  # a copy opens its own connections

    def __repr__(self) -> str:
        place = self._target.options.get("server") or self._target.options.get("ssh")
        return f"<Client {self._target.kind}{f' {place}' if place else ''}>"

    @overload
    def map(self, function: type, items: Iterable[Any], **options: Unpack[_MapOptions]) -> Results[Any]: ...

    @overload
    def map(
        self, function: Callable[..., Awaitable[T]], items: Iterable[Any], **options: Unpack[_MapOptions]
    ) -> Results[T]: ...

    @overload
    def map(
        self, function: Callable[..., T], items: Iterable[Any], **options: Unpack[_MapOptions]
    ) -> Results[T]: ...

    def map(
        self,
        function: Callable[..., Any],
        items: Iterable[Any],
        *_: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        threads: bool = False,
        cpus: int | None = None,
        memory: int | str | None = None,
        gpus: float | None = None,
        **options: Unpack[Options],
    ) -> Results[Any]:
        """Calls a function for each item, and yields the results in order as they become available.

        Args:
            function: The function to call. It can be a lambda, an async function, or a callable class,
                which is instantiated once per process.
            items: Any values that can be pickled. All are read before the first call.
            args: Extra positional arguments, passed to each call after the item. If `function` is a class,
                they are passed to its constructor instead.
            kwargs: Extra keyword arguments, passed in the same way as `args`.
            threads: Runs the calls in multiple threads of a single process, which suits I/O-bound
                functions.
            cpus: The number of CPU cores per process.
            memory: The memory that each process needs, in bytes or as a size such as `"4GiB"`.
            gpus: The number of GPUs per process. Use a fraction such as 0.5 to share a GPU.
            **options: The job's options, such as `concurrency`, `rate`, `max_bad` and `key`.

        Examples:
            >>> import millrace as mill
            >>> list(mill.map(lambda n: n * n, range(4)))
            [0, 1, 4, 9]
        """
        from . import _map

        if _:
            raise TypeError("map takes one iterable: use map(lambda pair: function(*pair), zip(a, b))")
        refuse_stream_items(items, "map", "use the Dataset's own map")
        return _map.start(
            self._target,
            function,
            items,
            args=args,
            kwargs=kwargs,
            threads=threads,
            cpus=cpus,
            memory=memory,
            gpus=gpus,
            **options,
        )

    def call(
        self,
        name: str,
        items: Iterable[Any],
        *,
        timeout: float | timedelta | None = None,
        label: Mapping[str, str] | None = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Calls a function that workers offer by name, and returns one value for each item, in order.

        The leader merges concurrent calls into batches, so create one client and share it among your
        threads. Calls need the extra `pymillrace[grpc]`. In asyncio code, use `aio.call` instead.

        An item of type `bytes`, `bytearray` or `memoryview` is sent unchanged, and any other item as JSON.
        Tuples and NumPy arrays become lists, and dataclasses become objects. If JSON would change an item in
        another way, as it would a NaN or a `dict` with numbers as keys, the call fails before anything is
        sent. A long list is sent in several requests, one after another, and items whose values don't fit
        into one response are run again. A single item or value is limited to 3 MiB.

        A value arrives as `bytes` or `str` if the function returns that type, and is otherwise decoded from
        JSON. A Go function can also emit no value or several values for an item. You then receive them as a
        `tuple`, which is never the type of a single value.

        If the leader fails or is overloaded, the call is repeated with exponential backoff until its
        timeout, so **an item can run more than once**. A frozen leader is detected within 15 seconds, and a
        lasting outage is reported to the logger `millrace`. However, the call fails at once if no coordinator
        has ever answered this client, and within seconds if its certificate is refused.

        The first call runs the `millrace` binary to find the coordinators and the credentials, and opens a
        connection that later calls reuse. From then on, a background thread renews a saved login, and picks
        up certificate files that have changed. With TLS, the coordinator's certificate must contain the name
        `coordinator`, as those that Millrace issues do. Without TLS, only the first connection checks that a
        coordinator on this machine belongs to you, so use TLS on a machine that you share.

        You can create a client before your process forks, as gunicorn's `--preload` does. Make the first call
        after the fork, because gRPC doesn't survive one during a call, or after it has been used with
        asyncio.

        Args:
            name: The function's name, as `millrace workers` lists it.
            items: The function's arguments, such as a list. To pass a single item, put it into a list.
            timeout: The time limit for the whole call, in seconds or as a `timedelta`. By default, there is
                none. The `timeout` that you pass to `connect` applies only to jobs.
            label: Uses only workers that have all these labels. The default is the client's `label`.
            return_exceptions: Returns a `JobError` in the place of each item that has failed, instead of
                raising the first one.

        Raises:
            JobError: An item has failed, and the error has its `input` and the remote `trace`. If the call
                has failed as a whole, the error is raised even with `return_exceptions`, and its `code` is,
                for example, `NOT_FOUND`, `TIMEOUT`, `UNAVAILABLE` or `FORBIDDEN`.
        """
        return self._aio._caller.call(name, items, timeout, label, return_exceptions)

    @property
    def aio(self) -> AsyncClient:
        """The client for asyncio: `await client.aio.call(name, items)` has the same parameters as `call`.

        Each event loop has one connection, which its tasks share. If you cancel a task, its items that have
        not started yet don't run.
        """
        return self._aio


class AsyncClient:
    """The asyncio methods of a `Client`."""

    def __init__(self, target: Target) -> None:
        self._target = target

    @cached_property
    def _caller(self) -> Caller:
        if self._target.kind != "cluster":
            raise TypeError("call needs a cluster whose workers offer the function: use mill.connect()")
        from ._calls import Caller

        caller: Caller = vars(self).setdefault("_caller", Caller(self._target.options))  # threads may race
        return caller

    async def call(
        self,
        name: str,
        items: Iterable[Any],
        *,
        timeout: float | timedelta | None = None,
        label: Mapping[str, str] | None = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Like `Client.call`, but waits without blocking the event loop."""
        return await self._caller.call_async(name, items, timeout, label, return_exceptions)


def connect(
    server: str | Sequence[str] | None = None, *, trust: bool = False, **options: Unpack[Options]
) -> Client:
    """Returns a client for jobs and calls on a cluster, using the certificate from `millrace login`.

    Your functions, items and DataFrames are sent to the cluster with each job. Input paths refer to files
    on the workers, unless you set `upload=True` to upload local files. If the output is a single file, it
    is written on this machine; if it is a folder, the workers write it.

    Args:
        server: The addresses of the coordinators, each as `HOST` or `HOST:PORT`. The default comes from
            `MILLRACE_SERVER`, `millrace login` or `millrace up`.
        trust: Allows results to be arbitrary objects, rather than only plain values and arrays. Enable this
            only if you trust the workers, because unpickling their results lets them run code on this
            machine.
        **options: Options for all jobs, such as `upload`, `python_env` and `pki`.

    Examples:
        >>> import millrace as mill
        >>> mill.connect("mill.example.org", upload=True)
        <Client cluster mill.example.org>
    """
    return Client(Target("cluster", {**options, "server": _listed(server) if server else None}, trust))


def ssh(hosts: str | Sequence[str], *, trust: bool = False, **options: Unpack[Options]) -> Client:
    """Returns a client that runs jobs on other machines over SSH. Input and output stay on this machine.

    You need SSH access to each host. The hosts must have the same version of Python as this machine, and
    the packages that your functions import, unless you install them with `requirements=`.

    Args:
        hosts: The hosts to use, each in the form `[SLOTS/][USER@]HOST[:PORT]`.
        trust: Allows results to be arbitrary objects, rather than only plain values and arrays. Enable this
            only if you trust the workers, because unpickling their results lets them run code on this
            machine.
        **options: Options for all jobs, such as `python_interpreter` and `upload_file`.

    Examples:
        >>> import millrace as mill
        >>> mill.ssh(["node1", "4/ada@node2"])
        <Client ssh node1,4/ada@node2>
    """
    if not (listed := _listed(hosts)):
        raise ValueError("ssh needs at least one host")
    return Client(Target("ssh", {**options, "ssh": listed}, trust))


def _listed(names: str | Sequence[str]) -> str:
    return names if isinstance(names, str) else ",".join(names)
