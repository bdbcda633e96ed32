"""Dataset: queries and functions over files and DataFrames."""

from __future__ import annotations

import contextlib
import itertools
import operator
import os
import re
import sys
from collections.abc import Callable, Generator, Sequence
from typing import IO, TYPE_CHECKING, Any, Literal, overload

from . import _advice, _results, _webdataset
from ._aliases import BATCH_FORMATS, also
from ._frames import need
from ._job import is_topic
from ._pipeline import Pipeline
from ._steps import BatchFormat, Names
from ._streams import USE_LOOP, USE_WINDOW, RunningStream, needs_end, refuse_stream
from ._verbs import Verbs

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ._errors import BadInput
    from ._job import Options, Run
    from ._options import StepOptions

_SHOWN_SOURCES = 3
# The secrets in a URL.
_PASSWORD = r"(?<=://)[^/:]*:[^\s?]*(?=@)|(?:(?<=password=)|(?<=secret=)|(?<=jaas.config=))[^\s&']+"
_RECORDS_AT_ONCE = 256  # their objects fit into the CPU's cache


class Schema(dict[str, str]):
    """The SQL type of each column, by name. `names` and `types` are lists."""

    names = property(list)
    types = property(lambda self: list(self.values()))


def _total(name: str) -> Callable[..., Any]:
    def method(self: Dataset, on: Names = ()) -> Any:
        [record] = self._look(getattr(self.groupby(None), name)(on))
        return record.popitem()[1] if isinstance(on, str) or (not on and len(record) == 1) else record

    method.__name__, method.__doc__ = (
        name,
        f"Returns `Groups.{name}` of a whole column, or a `dict` for a list.",
    )
    return needs_end(USE_WINDOW)(method)


def _writer_of(format: str) -> Callable[..., Any]:
    def method(
        self: Dataset, path: str | os.PathLike[str], *, mode: str = "error", **options: Any
    ) -> Run | RunningStream:
        written: Run | RunningStream = self.write(path, mode=mode, output_format=format, **options)
        return written

    method.__name__ = f"write_{format}"
    modes = '`"append"`' if format == "iceberg" else '`"append"` or `"overwrite"`'
    method.__doc__ = f'Is `write` with `output_format="{format}"`. `mode` may be {modes}.'
    return also(root_dir="path", write_mode="mode", partition_cols="partition_by", min_rows_per_file=None)(
        method
    )


class Dataset(Verbs):
    """Records that a job will produce. `read` and `sql` make one.

    A method that returns a Dataset runs nothing, except `materialize`. Every other use runs the job again,
    so `materialize` or `write` a result that was expensive. `StepOptions` hold for their step. Other
    options, such as `max_bad`, hold for the whole job, and the last value wins.

    With `follow=True`, a Dataset is a stream, which never ends. Loop over it, or use `take`, `write`,
    `for_each` or `for_each_batch`. A method that needs the end of the input raises a `TypeError`.

    If one action uses a Dataset twice, as in `a.join(a, "id")`, and that Dataset has a function or a random
    step, it is materialized first, in a job of its own. `distinct` with columns counts as random, and so
    does a `limit` after a join, a sort or groups. The bad records of that job are in `bad`, but not in
    `dead_letters`. Later functions still get each record with its own keys and values, but a column whose
    Arrow type differs between calls may get a wider one. If SQL computes a column between a function and a
    `sample`, or between two functions of which the second is `filter` or `with_column`, the column's values
    may pass through Python: an interval then loses its months, and a year after 9999 is a bad record.

    Attributes:
        run: The statistics of the latest job that this Dataset has finished, or None.

    Examples:
        >>> import millrace as mill
        >>> numbers = mill.sql("SELECT range AS n FROM range(3)")
        >>> list(numbers.map(lambda record: {"square": record["n"] ** 2}))
        [{'square': 0}, {'square': 1}, {'square': 4}]
    """

    def __init__(self, pipeline: Pipeline) -> None:
        super().__init__(pipeline)
        self.run: Run | None = None

    def __repr__(self) -> str:
        steps = [f"sql({s!r})" if isinstance(s, str) else repr(s) for s in self._pipeline.stages]
        if sources := self._pipeline.sources:
            more = ", …" if len(sources) > _SHOWN_SOURCES else ""
            steps.insert(0, f"read({', '.join(map(repr, sources[:_SHOWN_SOURCES]))}{more})")
        return f"<Dataset {re.sub(_PASSWORD, '…', '.'.join(steps))}; head(), to_pandas() or write() runs it>"

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __getattr__(self, name: str) -> object:
            if name == "column_names":  # a debugger would evaluate a property, and so run the job
                return self.columns()
            raise _advice.no_attribute("'Dataset' object", name, _advice.DATASET)

    @property
    def bad(self) -> Sequence[BadInput]:
        """The records that the latest finished job has sent to the dead letters, with `max_bad`."""
        return self.run.bad if self.run else []

    @overload
    def write(
        self,
        output: str | os.PathLike[str],
        *,
        mode: str = ...,
        wait: Literal[True] = ...,
        **options: Unpack[Options],
    ) -> Run: ...

    @overload
    def write(
        self,
        output: str | os.PathLike[str],
        *,
        mode: str = ...,
        wait: Literal[False],
        **options: Unpack[Options],
    ) -> RunningStream: ...

    @also(format="output_format")
    def write(
        self,
        output: str | os.PathLike[str],
        *,
        mode: str = "error",
        wait: bool = True,
        **options: Unpack[Options],
    ) -> Run | RunningStream:
        """Writes the records, and returns the job's statistics and bad records.

        A stream runs until Ctrl-C, and the same script continues from its bookmark.

        Args:
            output: A file such as `out.parquet`, a folder such as `out/` or `s3://bucket/out/`, a
                Delta, Iceberg or PostgreSQL table, or a Kafka topic. A new folder gets Parquet files,
                unless you set `output_format`, for example to `"delta"`. Here, `format` means the same.
                A stream that ends with a `map` without `columns` writes JSON lines instead.
            mode: For an output that exists: `"append"`, `"overwrite"` or `"overwrite-partitions"`.
            wait: False starts a stream, and returns a `RunningStream` at once.
            **options: The job's options. With `key`, the same line continues after a crash, and does
                nothing after a success. With `incremental=True`, it reads only the input that is new.
        """
        if mode not in ("error", "append", "overwrite", "overwrite-partitions"):
            raise ValueError(f"mode must be error, append, overwrite or overwrite-partitions, not {mode!r}")
        if mode != "error":
            options[mode.replace("-", "_")] = True  # type: ignore[literal-required]
        path = os.path.expanduser(output).removeprefix("local://")  # as Ray Data spells a path
        if path in ("", "-"):
            raise ValueError("write needs a file or a folder: to get the records, iterate over them")
        is_server = "://" in path and not path.startswith(("s3://", "gs://", "az://"))
        is_folder = not os.path.splitext(path)[1] and not is_server
        if self._pipeline.is_stream and not is_folder and not is_server:
            _refuse_one_file(path)
        if is_topic(path) and options.get("key") and not re.search(r"[?&]key=", path):
            print(
                f"millrace: key= names the job, and gives the messages no key: for that, write to "
                f"kafka://BROKER/TOPIC?key={options['key']}",
                file=sys.stderr,
            )
        is_divided = {"output_name", "partition_by"} & {*options} or options.get("output_format") == "files"
        if is_folder and self._pipeline.is_one_block and not is_divided:
            options.setdefault("single", True)
        sink = None
        if is_folder and not {"output_format", "output_name"} & {*self._pipeline.options, *options}:
            sink = {"files": {"folder": path, "default_format": "parquet"}}  # text would lose types
        return self._start(self._pipeline, wait, sink, output=path, **options)

    def _start(
        self, pipeline: Pipeline, wait: bool, sink: Any = None, /, **options: Any
    ) -> Run | RunningStream:
        """Runs a job whose result the caller doesn't read."""
        if not wait:
            if not (pipeline.is_stream or options.get("follow")):
                raise TypeError("wait=False is for streams: leave it out, or give follow=True to read")
            return RunningStream(pipeline.started(sink, **options))
        with pipeline.started(sink, **options) as job:
            job.tell_if_endless()
            self.run = job.wait()
        return self.run

    def for_each(
        self, function: Callable[..., Any], *, wait: bool = True, **options: Unpack[StepOptions]
    ) -> Run | RunningStream:
        """Runs the job, and calls a function for each record, at least once. There is no output.

        Args:
            function: As in `map`, but it returns nothing. It runs in the workers' processes, so it can't
                change the caller's variables.
            wait: False starts a stream, and returns a `RunningStream` at once.
            **options: The options of the step and of the job. `key` names a stream's bookmark. Without
                it, each start reads everything again.
        """
        return self._start(self._call("for_each", function, options, drops_results=True)._pipeline, wait)

    def for_each_batch(
        self,
        function: Callable[..., Any],
        *,
        batch_size: int | None = None,
        batch_format: BatchFormat | Literal["records"] = "records",
        wait: bool = True,
        **options: Unpack[StepOptions],
    ) -> Run | RunningStream:
        """Is `for_each` with batches, for a bulk insert. No batch is empty.

        A batch is a list with a `dict` for each record, which needs pyarrow. Other formats are as in
        `map_batches`.

        In a stream, a call waits for `batch_size` records as long as `latency` allows.
        """
        given = {"batch_size": batch_size, "batch_format": batch_format or "arrow", **options}
        return self._start(self._call("for_each_batch", function, given, drops_results=True)._pipeline, wait)

    write_parquet = _writer_of("parquet")
    write_csv = _writer_of("csv")
    write_json = _writer_of("json")
    write_files = _writer_of("files")
    write_delta = write_deltalake = _writer_of("delta")
    write_iceberg = _writer_of("iceberg")

    @also(min_rows_per_file=None)
    def write_webdataset(
        self, path: str | os.PathLike[str], *, encoder: _webdataset.Coder = True, **options: Any
    ) -> Run:
        """Writes a folder of tar files, in which each value is the file `KEY.COLUMN`.

        Args:
            path: The folder.
            encoder: Turns arrays into the pictures or `npy` that their columns name, and gives records
                without `__key__` a random one. None is faster if neither is needed. A function, or a list
                of them, gets and returns each sample instead.
            **options: As in `write`.
        """
        data = self
        for step in _webdataset.steps_of(encoder, _webdataset.encoder):
            data = data.map(step, retries=0)
        run: Run = data.write(path, output_format="webdataset", **options)
        self.run = run
        return run

    def write_images(
        self, path: str | os.PathLike[str], column: str, file_format: str = "png", **options: Any
    ) -> Run:
        """Writes a column of arrays as pictures, named after the column `path`, or else at random."""

        def encode(record: Any) -> Any:  # nested, because workers lack this module
            import io

            from PIL import Image

            file, extension = io.BytesIO(), f".{file_format.lower()}"
            Image.fromarray(record.pop(column)).save(file, Image.registered_extensions()[extension])
            stem, _ = os.path.splitext(record.get("path") or os.urandom(16).hex())
            return {**record, "path": stem + extension, "content": file.getvalue()}

        run: Run = self.map(encode, retries=0).write_files(path, **options)
        return run

    @needs_end(USE_LOOP)
    def materialize(self) -> Dataset:
        """Runs the job now, and returns a Dataset of its result, whose uses repeat none of the work.

        The records wait in a temporary file on this machine, until no Dataset needs them or Python ends.
        """
        self._refuse_incremental("a temporary file")
        pipeline, self.run = self._repeatable()._pipeline.materialized()
        result = Dataset(pipeline)
        if pipeline.lacks_columns:  # only a query after a function may name any column
            result = result.map(lambda _: None)
        result.run = self.run
        return result

    @needs_end(USE_LOOP)
    @also(locality_hints=None)
    def split(self, n: int, *, equal: bool = False) -> list[Dataset]:
        """Materializes the records, and cuts them into `n` parts. `equal` leaves out the remainder."""
        if operator.index(n) < 1:
            raise ValueError(f"n must be at least 1, not {n}")
        data = self.materialize()
        size, rest = divmod(data.count(), n)
        rest = 0 if equal else rest
        return [data.limit(size + (i < rest), offset=i * size + min(i, rest)) for i in range(n)]

    @needs_end(USE_LOOP)
    def split_at_indices(self, indices: Sequence[int]) -> list[Dataset]:
        """Materializes the records, and cuts them before each of these ascending positions."""
        return self.materialize()._cut(indices)

    @needs_end(USE_LOOP)
    def split_proportionately(self, proportions: Sequence[float]) -> list[Dataset]:
        """Materializes the records, and returns a part for each share, and one for the rest."""
        if min(proportions) <= 0 or sum(proportions) >= 1:
            raise ValueError(f"the shares must be positive, and less than 1 together, not {proportions}")
        data = self.materialize()
        count = data.count()
        return data._cut([round(count * share) for share in itertools.accumulate(proportions)])

    def _cut(self, indices: Sequence[int]) -> list[Dataset]:
        starts = [0, *indices]
        return [
            *(self.limit(b - a, offset=a) for a, b in itertools.pairwise(starts)),
            self.offset(starts[-1]),
        ]

    @needs_end(USE_LOOP)
    def train_test_split(
        self, test_size: float, *, shuffle: bool = False, seed: int | None = None
    ) -> tuple[Dataset, Dataset]:
        """Materializes the records, and cuts them in two. `test_size` is the second part's share or count."""
        if test_size <= 0 or (test_size >= 1 and isinstance(test_size, float)):
            raise ValueError(f"test_size must be a share between 0 and 1, or a positive int, not {test_size}")
        data = (self.shuffle(seed) if shuffle else self).materialize()
        count = data.count()
        if (test := round(count * test_size if test_size < 1 else test_size)) > count:
            raise ValueError(f"test_size is {test}, but there are only {count} records")
        return data.limit(count - test), data.limit(test, offset=count - test)

    def explain(self) -> str:
        """Returns the job's plan, and calls no function."""
        if tables := self._pipeline.computed_tables():
            plans = [f"table {name}:\n{Dataset(table).explain()}" for name, table in tables.items()]
            return _Text("".join(plans) + "The job that reads them is planned once these tables exist.\n")
        key = {} if self._pipeline.is_incremental else {"key": ""}
        with self._pipeline.started(explain=True, **key) as job:
            plan = job.output.read().decode()
            job.wait()
        return _Text(plan)

    def head(self, n: int = 5) -> list[dict[str, Any]]:
        """Returns the first `n` records. Functions stop soon after there are enough.

        A function still gets all records if a later query sorts or aggregates its results. A stream
        waits until it has `n` records, and leaves its bookmark alone.
        """
        if self._pipeline.is_stream:
            with contextlib.closing(iter(Dataset(self._pipeline.without_store()))) as records:
                return list(itertools.islice(records, n))
        return self._look(self.limit(n))

    @also(n="limit")
    def take(self, limit: int = 20) -> list[dict[str, Any]]:
        """Is `head` with another default."""
        return self.head(limit)

    @needs_end(USE_LOOP)
    def take_all(self) -> list[dict[str, Any]]:
        """Returns all records in a list."""
        return list(self)

    @needs_end(USE_LOOP)
    def to_pydict(self) -> dict[str, list[Any]]:
        """Returns a list of values for each column."""
        data = self.materialize()
        records = list(data)
        return {name: [r[name] for r in records] for name in (records[0] if records else data.columns())}

    @also(n="limit")
    def show(self, limit: int = 20) -> None:
        """Prints the first records."""
        for record in self.head(limit):
            print(record)

    def schema(self) -> Schema:
        """Returns a `dict` with the SQL type of each column. Functions run until there is a first record."""
        if self._pipeline.is_stream:
            return Dataset(self._pipeline.until_now()).schema()
        real = "column_name != 'json' OR column_type != 'JSON' OR (SELECT count(*) FROM input) > 0"
        calls = self._pipeline.has_calls  # without results, the engine makes that column up
        first = self.limit(int(calls)).sql(
            f"FROM (DESCRIBE input) WHERE {real}" if calls else "DESCRIBE input"
        )
        return Schema((column["column_name"], column["column_type"]) for column in self._look(first))

    def columns(self) -> list[str]:
        """Returns the names in `schema()`."""
        return list(self.schema())

    @needs_end(USE_WINDOW)
    def count(self) -> int:
        """Runs the job, and returns the number of records."""
        return int(self._look(self.sql("SELECT count(*) AS n FROM input"))[0]["n"])

    sum = _total("sum")
    min = _total("min")
    max = _total("max")
    mean = _total("mean")
    std = _total("std")

    @needs_end("loop over select(column).distinct()")
    def unique(self, column: str) -> list[Any]:
        """Returns the distinct values of a column, in order."""
        return [record.popitem()[1] for record in self._look(self.groupby(column).aggregate())]

    def _look(self, derived: Dataset) -> list[dict[str, Any]]:
        """Returns the records of a Dataset that is built on this one, and leaves the store alone."""
        data = Dataset(derived._pipeline.without_store())
        records, self.run = list(data), data.run
        return records

    def __iter__(self) -> Generator[dict[str, Any], None, None]:
        """Yields each record as a `dict`. Leaving the loop stops the job, and moves no bookmark."""
        for records in self._converted(self._pipeline, "records", _RECORDS_AT_ONCE):
            yield from records

    def batches(
        self, size: int, *, format: str = "numpy", shuffle: int | bool | None = None, drop_last: bool = False
    ) -> Generator[Any, None, None]:
        """Yields a batch for each `size` records, for a training loop.

        A batch is what `map_batches` gives to a function. In numpy, lists of numbers that have one
        length also get the shape (size, length).

        Args:
            size: The records in each batch but the last.
            format: `"numpy"` for a `dict` of arrays, `"pandas"`, `"polars"` or `"arrow"`.
            shuffle: A seed, such as the epoch's number, or True for a random one. All records are
                shuffled, also if they exceed the memory.
            drop_last: Leaves out the last batch if it is short.

        Examples:
            >>> import millrace as mill
            >>> [batch["range"].tolist() for batch in mill.sql("FROM range(5)").batches(2)]
            [[0, 1], [2, 3], [4]]
        """
        if operator.index(size) < 1:
            raise ValueError(f"size must be at least 1, not {size}")
        _results.check_format(format, "batches()")
        pipeline = self._pipeline
        if shuffle is not None and shuffle is not False:
            refuse_stream(pipeline, "batches with shuffle=", "leave it out")
            pipeline = self.shuffle(None if shuffle is True else shuffle)._pipeline
        return self._converted(pipeline, format, operator.index(size), drop_last)

    @also(prefetch_batches=None)
    def iter_batches(
        self,
        *,
        batch_size: int = 256,
        batch_format: str = "numpy",
        drop_last: bool = False,
        local_shuffle_buffer_size: int | None = None,
        local_shuffle_seed: int | None = None,
    ) -> Generator[Any, None, None]:
        """Is `batches` with Ray Data's parameters. A buffer of any size shuffles all records."""
        form, seed = BATCH_FORMATS.get(batch_format, batch_format), local_shuffle_seed
        shuffle = bool(local_shuffle_buffer_size) and (seed is None or seed)
        return self.batches(batch_size, format=form, shuffle=shuffle, drop_last=drop_last)

    def iter_torch_batches(
        self, *, dtypes: Any = None, device: Any = None, collate_fn: Any = None, **options: Any
    ) -> Generator[Any, None, None]:
        """Is `iter_batches` with a PyTorch tensor for each column, or with the results of `collate_fn`."""
        torch = need("torch", "iter_torch_batches()")

        def tensor(name: str, array: Any) -> Any:
            if hasattr(array, "mask") or array.dtype.kind not in "biuf":
                raise TypeError(f"the column {name!r} must have numbers of one shape, without NULL")
            dtype = dtypes.get(name) if isinstance(dtypes, dict) else dtypes
            return torch.as_tensor(array, dtype=dtype, device=None if device == "auto" else device)

        for batch in self.iter_batches(**options):
            yield collate_fn(batch) if collate_fn else {name: tensor(name, a) for name, a in batch.items()}

    def take_batch(self, batch_size: int = 20, *, batch_format: str = "numpy") -> Any:
        """Returns the first records as one batch."""
        first = Dataset(self._pipeline.without_store())
        if self._pipeline.is_stream:
            with contextlib.closing(
                first.iter_batches(batch_size=batch_size, batch_format=batch_format)
            ) as rest:
                return next(rest)
        first = first.limit(batch_size)
        batches, self.run = (
            list(first.iter_batches(batch_size=batch_size, batch_format=batch_format)),
            first.run,
        )
        if not batches:
            raise ValueError("the Dataset has no records")
        return batches[0]

    @needs_end(USE_LOOP)
    def to_arrow(self) -> Any:
        """Returns the records as a `pyarrow.Table`."""
        pa = need("pyarrow", "to_arrow()")
        with self._result() as file:
            return pa.ipc.open_stream(file).read_all()

    @needs_end(USE_LOOP)
    def to_pandas(self) -> Any:
        """Returns the records as a pandas DataFrame. Numbers with NULLs have types such as `Int64`."""
        need("pandas", "to_pandas()")
        with self._result() as file:
            return _results.whole(file, "pandas")

    @needs_end(USE_LOOP)
    def to_polars(self) -> Any:
        """Returns the records as a Polars DataFrame."""
        need("polars", "to_polars()")
        with self._result() as file:
            return _results.whole(file, "polars")

    @needs_end(USE_LOOP)
    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Gives the records to any library that reads Arrow.

        The result waits in a temporary file until the job has succeeded, so no reader gets only a part.
        Each call runs the job, so give `to_arrow()` to a library that reads its input several times.
        """
        import nanoarrow as na

        self._refuse_incremental("a library that reads it twice")
        with self._result() as file:
            return na.ArrayStream.from_path(f"/dev/fd/{file.fileno()}").__arrow_c_stream__()

    def _refuse_incremental(self, reader: str) -> None:
        if self._pipeline.is_incremental:
            raise TypeError(
                f"incremental=True gives each record once, so {reader} would lose some: "
                "use write(), or to_arrow(), to_pandas() or to_polars() with key="
            )

    def _result(self) -> IO[bytes]:
        file, self.run = self._pipeline.result()
        return file

    def _converted(
        self, pipeline: Pipeline, format: str, size: int, drop_last: bool = False
    ) -> Generator[Any, None, None]:
        self._refuse_incremental("a loop that ends early")
        if pipeline.is_stream:
            pipeline = _for_loop(pipeline)
        with pipeline.started(output_format="arrow") as job:

            def wait() -> None:
                self.run = job.wait()

            yield from _results.converted(job.output, format, size, drop_last, wait)

    collect = materialize
    streaming_split = split
    count_rows = count
    iter_rows = __iter__
    to_pylist = take_all


def _refuse_one_file(path: str) -> None:
    """Raises an error that names the folder and the format, if a stream's output is named like a file."""
    stem, extension = os.path.splitext(path)
    if format := {".jsonl": "json", ".json": "json", ".csv": "csv", ".parquet": "parquet"}.get(extension):
        raise TypeError(
            f"a stream adds files to a folder, and can't write {path}: use write_{format}('{stem}/')"
        )


def _for_loop(stream: Pipeline) -> Pipeline:
    """Returns a stream without its bookmark, which would pass records that the loop has not seen yet."""
    if stream.target.kind == "cluster":
        raise TypeError(
            "a cluster can't send a stream to a loop or to take: use write or for_each, or mill.read"
        )
    if {**stream.target.options, **stream.options}.get("key"):
        print("millrace: a loop ignores key=, and starts over each time; for_each continues", file=sys.stderr)
    return stream.without_store()


class _Text(str):
    """Text that a prompt or a notebook shows with its line breaks."""

    def __repr__(self) -> str:
        return str(self)
