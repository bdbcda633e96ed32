"""Dataset: queries and functions over files and DataFrames."""

from __future__ import annotations

import operator
import os
from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from typing import IO, TYPE_CHECKING, Any

from . import _advice, _results
from ._frames import need, sources_of
from ._pipeline import Pipeline
from ._steps import Steps

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ._errors import BadInput
    from ._job import Options, Run, Target

_SHOWN_SOURCES = 3
_RECORDS_AT_ONCE = 256  # their objects fit into the CPU's cache
# head() and count() ignore these, so that they can't use up a key or mark files as read.
_STORE_OPTIONS = ("store", "key", "if_changed", "incremental")


def read(target: Target, source: Any, options: Mapping[str, Any]) -> Dataset:
    """Returns the Dataset of files or of a DataFrame."""
    return Dataset(Pipeline(target, sources_of(source), options=options))


def query(
    target: Target, query: str, tables: Mapping[str, Any] | None, options: Mapping[str, Any]
) -> Dataset:
    """Returns the Dataset of a query."""
    return Dataset(Pipeline(target)).sql(query, tables, **options)


class Dataset(Steps):
    """Records that a job will produce. `read` and `sql` make one.

    A method that returns a Dataset runs nothing, except `materialize`. Every other use runs the job again,
    so `materialize` or `write` a result that was expensive. `StepOptions` hold for their step. Other
    options, such as `max_bad`, hold for the whole job, and the last value wins.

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
        return f"<Dataset {'.'.join(steps)}; head(), to_pandas() or write() runs it>"

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __getattr__(self, name: str) -> object:
            raise _advice.no_attribute("'Dataset' object", name, _advice.DATASET)

    @property
    def bad(self) -> Sequence[BadInput]:
        """The records that the latest finished job has set aside, with `max_bad`."""
        return self.run.bad if self.run else []

    def write(self, output: str | os.PathLike[str], **options: Unpack[Options]) -> Run:
        """Writes the records, and returns the job's statistics and bad records.

        Args:
            output: A file such as `out.parquet`, a folder such as `out/` or `s3://bucket/out/`, a
                PostgreSQL table or a Kafka topic. A new folder gets Parquet files, unless you set
                `output_format`.
            **options: The job's options. With `key`, the same line continues after a crash, and does
                nothing after a success. With `incremental=True`, it reads only the input that is new.
        """
        path = os.path.expanduser(output)
        if path in ("", "-"):
            raise ValueError("write needs a file or a folder: to get the records, iterate over them")
        is_server = path.startswith(("postgres:", "postgresql:", "kafka:"))
        is_folder = not os.path.splitext(path)[1] and not is_server
        sink = None
        if is_folder and not {"output_format", "output_name"} & {*self._pipeline.options, *options}:
            sink = {"files": {"folder": path, "default_format": "parquet"}}  # text would lose types
        with self._pipeline.started(sink, output=path, **options) as job:
            self.run = job.wait()
        return self.run

    def explain(self) -> str:
        """Returns the job's plan, and calls no function."""
        key = {} if self._pipeline.is_incremental else {"key": ""}
        with self._pipeline.started(explain=True, **key) as job:
            plan = job.output.read().decode()
            job.wait()
        return _Text(plan)

    def head(self, n: int = 5) -> list[dict[str, Any]]:
        """Returns the first `n` records. Functions stop soon after there are enough.

        A function still gets all records if a later query sorts or aggregates its results. Declare the
        `columns` of an expensive function. Otherwise it also gets all records if a query filters or
        computes with its results, and its first calls are repeated if later functions give too few records.
        """
        if (enough := operator.index(n)) < 0:
            raise ValueError(f"n can't be negative: {n}")
        while True:
            pipeline, parts = self._without_store().limited(enough)
            first = Dataset(pipeline.then(f"FROM input LIMIT {n}"))
            records = list(first)
            if len(records) == n or all(sum(1 for _ in Dataset(part)) < enough for part in parts):
                self.run = first.run
                return records
            enough *= 8  # a later function has dropped records

    def count(self) -> int:
        """Runs the job, and returns the number of records."""
        counted = Dataset(self._without_store().then("SELECT count(*) AS n FROM input"))
        [record] = counted
        self.run = counted.run
        return int(record["n"])

    def _without_store(self) -> Pipeline:
        kept = {name: value for name, value in self._pipeline.options.items() if name not in _STORE_OPTIONS}
        return replace(self._pipeline, options={**kept, "key": ""})

    def __iter__(self) -> Generator[dict[str, Any], None, None]:
        """Yields each record as a `dict`. Leaving the loop stops the job."""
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
            seed = int.from_bytes(os.urandom(4), "big") if shuffle is True else operator.index(shuffle)
            # One hash would leave the same records next to each other for every seed.
            pipeline = pipeline.then(f"FROM input ORDER BY hash(hash(row_number() OVER (), {seed}))")
        return self._converted(pipeline, format, operator.index(size), drop_last)

    def to_arrow(self) -> Any:
        """Returns the records as a `pyarrow.Table`."""
        pa = need("pyarrow", "to_arrow()")
        with self._result() as file:
            return pa.ipc.open_stream(file).read_all()

    def to_pandas(self) -> Any:
        """Returns the records as a pandas DataFrame. Numbers with NULLs have types such as `Int64`."""
        need("pandas", "to_pandas()")
        with self._result() as file:
            return _results.whole(file, "pandas")

    def to_polars(self) -> Any:
        """Returns the records as a Polars DataFrame."""
        need("polars", "to_polars()")
        with self._result() as file:
            return _results.whole(file, "polars")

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
        with pipeline.started(output_format="arrow") as job:

            def wait() -> None:
                self.run = job.wait()

            yield from _results.converted(job.output, format, size, drop_last, wait)


class _Text(str):
    """Text that a prompt or a notebook shows with its line breaks."""

    def __repr__(self) -> str:
        return str(self)
