"""Client: the same calls on this machine, on a cluster and over ssh."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, overload

from ._job import Options, Target
from ._readers import Readers
from ._streams import refuse_stream_items

if TYPE_CHECKING:
    from typing_extensions import Unpack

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
    top-level functions. You don't need to close it.
    """

    def __init__(self, target: Target) -> None:
        self._target = target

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


def connect(
    server: str | Sequence[str] | None = None, *, trust: bool = False, **options: Unpack[Options]
) -> Client:
    """Returns a client that runs jobs on a cluster, using the certificate from `millrace login`.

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
