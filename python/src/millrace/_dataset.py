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
from ._frames import import_optional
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
_URL_SECRETS = r"(?<=://)[^/:]*:[^\s?]*(?=@)|(?:(?<=password=)|(?<=secret=)|(?<=jaas.config=))[^\s&']+"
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
        f"Like `Groups.{name}`, but over all records. Returns one value, or a `dict` for a list of columns.",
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
    method.__doc__ = f'Calls `write` with `output_format="{format}"`. `mode` may be {modes}.'
    return also(root_dir="path", write_mode="mode", partition_cols="partition_by", min_rows_per_file=None)(
        method
    )


class Dataset(Verbs):
    """A lazily evaluated collection of records, created by functions such as `read` and `sql`.

    Methods that return a Dataset only add a step to the job, without running it (the exception is
    `materialize`). Every action, such as counting or iterating over the records, runs the job again, so use
    `materialize` or `write` to keep a result that is expensive to compute.

    `StepOptions` apply only to the step that you pass them to. Other options, such as `max_bad`, apply to
    the whole job, and if you set one more than once, the last value is used.

    If you read with `follow=True`, the Dataset is an unbounded stream. You can iterate over it, or use
    `take`, `write`, `for_each` or `for_each_batch`. Methods that need the complete input, such as `sort`,
    raise a `TypeError`.

    An action can use the same Dataset twice, as in `a.join(a, "id")`. If that Dataset contains a Python
    function or a nondeterministic step, Millrace first materializes it in a separate job, so that both uses
    see the same records. Besides random steps, this applies to `distinct` on specific columns, and to a
    `limit` that follows a join, a sort or a grouping. Bad records from the separate job appear in `bad`,
    but are not written to `dead_letters`.

    After this automatic materialization, later functions still receive each record with its original keys
    and values. However, if different calls returned different Arrow types for a column, the column may be
    converted to a wider type.

    In addition, a column that SQL computes after a function may be converted to Python values and back if
    it is followed by `sample`, or by a `filter` or `with_column` that calls a function. In this conversion,
    an interval loses its months component, and a date after the year 9999 causes a bad record.

    Attributes:
        run: The statistics of this Dataset's most recently finished job, or None if no job has finished.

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
        if sources := (self._pipeline.items,) if self._pipeline.items else self._pipeline.sources:
            more = ", …" if len(sources) > _SHOWN_SOURCES else ""
            steps.insert(0, f"read({', '.join(map(repr, sources[:_SHOWN_SOURCES]))}{more})")
        return (
            f"<Dataset {re.sub(_URL_SECRETS, '…', '.'.join(steps))}; head(), to_pandas() or write() runs it>"
        )

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __getattr__(self, name: str) -> object:
            if name == "column_names":  # a debugger would evaluate a property, and so run the job
                return self.columns()
            raise _advice.attribute_error("'Dataset' object", name, _advice.DATASET)

    @property
    def bad(self) -> Sequence[BadInput]:
        """The records that the most recently finished job saved as dead letters under `max_bad`."""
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

        A stream runs until you press Ctrl-C. If you run the script again, the stream resumes from its
        bookmark, which is its saved position in the input. A stream over an iterable also ends after its
        last item, and has no bookmark.

        Args:
            output: A file such as `out.parquet`, a folder such as `out/` or `s3://bucket/out/`, a Delta,
                Iceberg or PostgreSQL table, or a Kafka topic. By default, a new folder is written as
                Parquet, or as JSON Lines for a stream whose last step is a `map` without `columns`. To
                choose another format, such as `"delta"`, set `output_format` or its alias `format`.
            mode: What to do if the output already exists: `"error"`, `"append"`, `"overwrite"` or
                `"overwrite-partitions"`.
            wait: For streams only. If False, the stream runs in the background, and the method immediately
                returns a `RunningStream`.
            **options: The job's options. If you set `key`, repeating the call resumes the job after a
                crash, and does nothing if the job has already succeeded. With `incremental=True`, each run
                reads only new input.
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
                "millrace: key= identifies the job, and doesn't set the key of Kafka messages; to set that, "
                f"write to kafka://BROKER/TOPIC?key={options['key']}",
                file=sys.stderr,
            )

        is_divided = {"output_name", "partition_by"} & {*options} or options.get("output_format") == "files"
        if is_folder and self._pipeline.is_one_block and not is_divided:
            options.setdefault("single", True)
        sink = None
        if is_folder and not {"output_format", "output_name"} & {*self._pipeline.options, *options}:
            sink = {"files": {"folder": path, "default_format": "parquet"}}  # text would lose types
        return self._run_for_effects(self._pipeline, wait, sink, output=path, **options)

    def _run_for_effects(
        self, pipeline: Pipeline, wait: bool, sink: Any = None, /, **options: Any
    ) -> Run | RunningStream:
        """Runs a job whose result the caller doesn't read."""
        if not wait:
            if not (pipeline.is_stream or options.get("follow")):
                raise TypeError("wait=False is for streams: leave it out, or give follow=True to read")
            return RunningStream(pipeline.started(sink, **options))
        with pipeline.started(sink, **options) as job:
            job.warn_if_stream()
            self.run = job.wait()
        return self.run

    def for_each(
        self, function: Callable[..., Any], *, wait: bool = True, **options: Unpack[StepOptions]
    ) -> Run | RunningStream:
        """Runs the job and calls a function at least once for each record, without producing any output.

        Args:
            function: A function like that of `map`, except that it returns nothing. Because it runs in
                worker processes, it can't modify the caller's variables.
            wait: For streams only. If False, the stream runs in the background, and the method immediately
                returns a `RunningStream`.
            **options: Options for this step and for the whole job. For a stream, set `key` to save its
                position in the input (its bookmark) under that name. Without `key`, the stream reads all of
                its input again each time it starts.
        """
        return self._run_for_effects(
            self._add_call("for_each", function, options, drops_results=True)._pipeline, wait
        )

    def for_each_batch(
        self,
        function: Callable[..., Any],
        *,
        batch_size: int | None = None,
        batch_format: BatchFormat | Literal["records"] = "records",
        wait: bool = True,
        **options: Unpack[StepOptions],
    ) -> Run | RunningStream:
        """Like `for_each`, but passes the function a batch of records, which is useful for bulk inserts.

        By default, a batch is a list with one `dict` per record; this format requires pyarrow. You can also
        set `batch_format` to any format that `map_batches` supports. Batches are never empty.

        In a stream, the function is called when `batch_size` records have arrived, or earlier if that is
        necessary to meet `latency`.
        """
        given = {"batch_size": batch_size, "batch_format": batch_format or "arrow", **options}
        return self._run_for_effects(
            self._add_call("for_each_batch", function, given, drops_results=True)._pipeline, wait
        )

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
        """Writes a folder of WebDataset tar files, storing each value as a file named `KEY.COLUMN`.

        Args:
            path: The folder.
            encoder: By default, arrays are encoded as images or `npy` files according to their column
                names, and records without a `__key__` are assigned a random key. If you need neither, pass
                None, which is faster. To encode samples yourself, pass a function that receives and returns
                a sample, or a list of such functions.
            **options: As in `write`.
        """
        data = self
        for step in _webdataset.coder_functions(encoder, _webdataset.encoder):
            data = data.map(step, retries=0)
        run: Run = data.write(path, output_format="webdataset", **options)
        self.run = run
        return run

    def write_images(
        self, path: str | os.PathLike[str], column: str, file_format: str = "png", **options: Any
    ) -> Run:
        """Writes a column of arrays as image files.

        File names are taken from the column `path` if there is one, and are random otherwise.
        """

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
        """Runs the job now, and returns its result as a Dataset that you can reuse without recomputing it.

        The records are stored in a temporary file on this machine, which is deleted when no Dataset needs
        it any more, or when Python exits.
        """
        self._refuse_incremental("a temporary file")
        pipeline, self.run = self._with_stable_order()._pipeline.materialized()
        result = Dataset(pipeline)
        if pipeline.lacks_columns:  # after a function, a query may refer to columns that don't exist
            result = result.map(lambda _: None)
        result.run = self.run
        return result

    @needs_end(USE_LOOP)
    @also(locality_hints=None)
    def split(self, n: int, *, equal: bool = False) -> list[Dataset]:
        """Materializes the records, and splits them into `n` Datasets.

        With `equal=True`, leftover records are dropped so that all parts are the same size.
        """
        if operator.index(n) < 1:
            raise ValueError(f"n must be at least 1, not {n}")
        data = self.materialize()
        size, rest = divmod(data.count(), n)
        rest = 0 if equal else rest
        return [data.limit(size + (i < rest), offset=i * size + min(i, rest)) for i in range(n)]

    @needs_end(USE_LOOP)
    def split_at_indices(self, indices: Sequence[int]) -> list[Dataset]:
        """Materializes the records, and splits them before each index. The indices must be ascending."""
        return self.materialize()._split_at(indices)

    @needs_end(USE_LOOP)
    def split_proportionately(self, proportions: Sequence[float]) -> list[Dataset]:
        """Materializes the records, and returns a Dataset for each proportion, plus one for the remainder."""
        if min(proportions) <= 0 or sum(proportions) >= 1:
            raise ValueError(f"proportions must be positive and add up to less than 1, not {proportions}")
        data = self.materialize()
        count = data.count()
        return data._split_at([round(count * share) for share in itertools.accumulate(proportions)])

    def _split_at(self, indices: Sequence[int]) -> list[Dataset]:
        starts = [0, *indices]
        return [
            *(self.limit(b - a, offset=a) for a, b in itertools.pairwise(starts)),
            self.offset(starts[-1]),
        ]

    @needs_end(USE_LOOP)
    def train_test_split(
        self, test_size: float, *, shuffle: bool = False, seed: int | None = None
    ) -> tuple[Dataset, Dataset]:
        """Materializes the records, and splits them into a training set and a test set.

        `test_size` is the size of the test set, either as a fraction or as a number of records.
        """
        if test_size <= 0 or (test_size >= 1 and isinstance(test_size, float)):
            raise ValueError(
                f"test_size must be a fraction between 0 and 1, or a positive int, not {test_size}"
            )
        data = (self.shuffle(seed) if shuffle else self).materialize()
        count = data.count()
        if (test := round(count * test_size if test_size < 1 else test_size)) > count:
            raise ValueError(f"test_size is {test}, but there are only {count} records")
        return data.limit(count - test), data.limit(test, offset=count - test)

    def explain(self) -> str:
        """Returns the job's execution plan without calling any of your functions."""
        if tables := self._pipeline.computed_tables():
            plans = [f"table {name}:\n{Dataset(table).explain()}" for name, table in tables.items()]
            return _Text("".join(plans) + "The job that reads them is planned once these tables exist.\n")
        key = {} if self._pipeline.is_incremental else {"key": ""}
        with self._pipeline.started(explain=True, **key) as job:
            plan = job.output.read().decode()
            job.wait()
        return _Text(plan)

    def head(self, n: int = 5) -> list[dict[str, Any]]:
        """Returns the first `n` records. Your functions stop soon after producing enough records.

        However, a function still processes all records if a later step sorts or aggregates its results. On
        a stream, `head` waits until `n` records have arrived, and doesn't advance the stream's bookmark
        (its saved position in the input).
        """
        if self._pipeline.is_stream:
            with contextlib.closing(iter(Dataset(self._pipeline.without_store()))) as records:
                return list(itertools.islice(records, n))
        return self._look(self.limit(n))

    @also(n="limit")
    def take(self, limit: int = 20) -> list[dict[str, Any]]:
        """Like `head`, but returns 20 records by default."""
        return self.head(limit)

    @needs_end(USE_LOOP)
    def take_all(self) -> list[dict[str, Any]]:
        """Returns all records in a list."""
        return list(self)

    @needs_end(USE_LOOP)
    def to_pydict(self) -> dict[str, list[Any]]:
        """Returns a `dict` that maps each column name to a list of its values."""
        data = self.materialize()
        records = list(data)
        return {name: [r[name] for r in records] for name in (records[0] if records else data.columns())}

    @also(n="limit")
    def show(self, limit: int = 20) -> None:
        """Prints the first records."""
        for record in self.head(limit):
            print(record)

    def schema(self) -> Schema:
        """Returns a `dict` that maps each column name to its SQL type.

        If the Dataset contains Python functions, they are run until they produce the first record.
        """
        if self._pipeline.is_stream:
            return Dataset(self._pipeline.as_bounded_job()).schema()

        # If a function returns no records, the engine adds a placeholder column named json.
        is_real_column = "column_name != 'json' OR column_type != 'JSON' OR (SELECT count(*) FROM input) > 0"
        calls = self._pipeline.has_calls
        first = self.limit(int(calls)).sql(
            f"FROM (DESCRIBE input) WHERE {is_real_column}" if calls else "DESCRIBE input"
        )
        return Schema((column["column_name"], column["column_type"]) for column in self._look(first))

    def columns(self) -> list[str]:
        """Returns the column names from `schema()`."""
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
        """Returns the distinct values of a column, in sorted order."""
        return [record.popitem()[1] for record in self._look(self.groupby(column).aggregate())]

    def _look(self, derived: Dataset) -> list[dict[str, Any]]:
        """Returns the records of a Dataset derived from this one, without using its key or its bookmark."""
        data = Dataset(derived._pipeline.without_store())
        records, self.run = list(data), data.run
        return records

    def __iter__(self) -> Generator[dict[str, Any], None, None]:
        """Yields each record as a `dict`.

        Leaving the loop early stops the job. Iterating never advances a stream's bookmark (its saved
        position in the input).
        """
        for records in self._iter_converted(self._pipeline, "records", _RECORDS_AT_ONCE):
            yield from records

    def batches(
        self, size: int, *, format: str = "numpy", shuffle: int | bool | None = None, drop_last: bool = False
    ) -> Generator[Any, None, None]:
        """Yields batches of `size` records, for example to feed a training loop.

        The batches have the same form as those that `map_batches` passes to a function. In addition, the
        numpy format converts a column of equally long lists of numbers to an array of shape (size, length).

        Args:
            size: The number of records per batch. The last batch may be smaller.
            format: `"numpy"` for a `dict` of arrays, `"pandas"`, `"polars"` or `"arrow"`.
            shuffle: To shuffle the records, pass a seed such as the epoch number, or True for a random
                seed. The whole Dataset is shuffled, even if it doesn't fit in memory.
            drop_last: Drops the last batch if it contains fewer than `size` records.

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
        return self._iter_converted(pipeline, format, operator.index(size), drop_last)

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
        """Like `batches`, but with Ray Data's parameter names.

        Setting `local_shuffle_buffer_size` shuffles the whole Dataset, regardless of the size you specify.
        """
        form, seed = BATCH_FORMATS.get(batch_format, batch_format), local_shuffle_seed
        shuffle = bool(local_shuffle_buffer_size) and (seed is None or seed)
        return self.batches(batch_size, format=form, shuffle=shuffle, drop_last=drop_last)

    def iter_torch_batches(
        self, *, dtypes: Any = None, device: Any = None, collate_fn: Any = None, **options: Any
    ) -> Generator[Any, None, None]:
        """Like `iter_batches`, but converts each column to a PyTorch tensor.

        If you pass `collate_fn`, this method yields `collate_fn(batch)` for each batch instead.
        """
        torch = import_optional("torch", "iter_torch_batches()")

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
                batches = list(itertools.islice(rest, 1))
        else:
            first = first.limit(batch_size)
            batches = list(first.iter_batches(batch_size=batch_size, batch_format=batch_format))
            self.run = first.run
        if not batches:
            raise ValueError("the Dataset has no records")
        return batches[0]

    @needs_end(USE_LOOP)
    def to_arrow(self) -> Any:
        """Returns the records as a `pyarrow.Table`."""
        pa = import_optional("pyarrow", "to_arrow()")
        with self._run_to_file() as file:
            return pa.ipc.open_stream(file).read_all()

    @needs_end(USE_LOOP)
    def to_pandas(self) -> Any:
        """Returns the records as a pandas DataFrame.

        Numeric columns that contain NULLs use nullable types such as `Int64`.
        """
        import_optional("pandas", "to_pandas()")
        with self._run_to_file() as file:
            return _results.read_all(file, "pandas")

    @needs_end(USE_LOOP)
    def to_polars(self) -> Any:
        """Returns the records as a Polars DataFrame."""
        import_optional("polars", "to_polars()")
        with self._run_to_file() as file:
            return _results.read_all(file, "polars")

    @needs_end(USE_LOOP)
    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Exports the records to any library that supports the Arrow C stream interface.

        The result is buffered in a temporary file until the job has succeeded, so the library never sees a
        partial result. Each call runs the job again, so if a library reads its input more than once, pass
        it the result of `to_arrow()` instead.
        """
        import nanoarrow as na

        self._refuse_incremental("a library that reads it twice")
        with self._run_to_file() as file:
            return na.ArrayStream.from_path(f"/dev/fd/{file.fileno()}").__arrow_c_stream__()

    def _refuse_incremental(self, reader: str) -> None:
        if self._pipeline.is_incremental:
            raise TypeError(
                f"incremental=True returns each record only once, so {reader} could lose records: "
                "use write(), or to_arrow(), to_pandas() or to_polars() with key="
            )

    def _run_to_file(self) -> IO[bytes]:
        file, self.run = self._pipeline.run_to_file()
        return file

    def _iter_converted(
        self, pipeline: Pipeline, format: str, size: int, drop_last: bool = False
    ) -> Generator[Any, None, None]:
        self._refuse_incremental("a loop that ends early")
        if pipeline.is_stream:
            pipeline = _stream_for_iteration(pipeline)
        with pipeline.started(output_format="arrow") as job:

            def wait() -> None:
                self.run = job.wait()

            if pipeline.is_stream and _results.is_empty(job.output):  # without results, it has no schema
                wait()
                return
            yield from _results.read_batches(job.output, format, size, drop_last, wait)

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


def _stream_for_iteration(stream: Pipeline) -> Pipeline:
    """Returns a stream without its bookmark, which could advance past records that the loop hasn't seen."""
    if stream.items:  # it has no bookmark
        return stream
    if {**stream.target.options, **stream.options}.get("key"):
        print(
            "millrace: a loop ignores key=, so it rereads the stream from the start in each run; "
            "use for_each to resume where the last run stopped",
            file=sys.stderr,
        )
    return stream.without_store()


class _Text(str):
    """Text that a prompt or a notebook shows with its line breaks."""

    def __repr__(self) -> str:
        return str(self)
