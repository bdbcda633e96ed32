"""The methods of a Client that make a Dataset.

Workers lack this module. So the functions that they run are nested, and are pickled by value.
"""

from __future__ import annotations

import operator
import os
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote, urlsplit

from . import _webdataset
from ._aliases import also
from ._dataset import Dataset
from ._frames import is_iterable_of_records, sources_of
from ._pipeline import Pipeline
from ._streams import refuse_stream_items

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ._job import Options, Target
    from ._steps import Names

# A file's own column `filename` would take the place of the engine's.
_WITH_PATH = """SELECT *, filename AS path FROM input
WHERE CASE WHEN lower(alias(COLUMNS(*))) IN ('filename', 'path')
THEN error('include_paths needs files without the columns filename and path') ELSE true END"""
_reader_aliases = also(paths="source", path="source", override_num_blocks=None, parallelism=None)


def _reader_of(format: str) -> Callable[..., Dataset]:
    def method(
        self: Readers,
        source: Any,
        *,
        columns: Names | None = None,
        include_paths: bool = False,
        **options: Any,
    ) -> Dataset:
        data = self.read(source, format=format, **options)
        if include_paths:
            data = data.sql(_WITH_PATH)
        return data.select(columns, ["path"] * include_paths) if columns else data

    method.__name__ = f"read_{format}"
    method.__doc__ = (
        f'Calls `read` with `format="{format}"`. Use `columns` to select columns, and '
        "`include_paths` to add a `path` column with the file that each record came from."
    )
    return _reader_aliases(method)


def _versioned_path(table: Any, version: int | str | datetime | None) -> str:
    """Returns the name of a table's version. Other libraries give local paths as URLs."""
    path = os.fspath(table)
    if path.startswith("file:"):
        path = unquote(urlsplit(path).path)
    if version is None:
        return str(path)
    is_time = isinstance(version, date) or (isinstance(version, str) and not version.isdigit())
    return f"{path}{'&' if '?' in path else '?'}{'timestamp' if is_time else 'version'}={version}"


class Readers:
    """The part of Client that makes Datasets."""

    _target: Target

    def sql(self, query: str, tables: Mapping[str, Any] | None = None, **options: Unpack[Options]) -> Dataset:
        """Returns a Dataset for the result of a query. The query doesn't run until you use the result.

        Args:
            query: A query in DuckDB's SQL dialect. It can read files directly, as in `FROM 'logs/*.csv'`.
            tables: The tables that the query can use, as a `dict` that maps each name to a path, a glob
                pattern, a DataFrame or a Dataset.
            **options: The job's options.

        Examples:
            >>> import millrace as mill
            >>> list(mill.sql("SELECT 6 * 7 AS answer"))
            [{'answer': 42}]
        """
        return Dataset(Pipeline(self._target)).sql(query, tables, **options)

    @_reader_aliases
    def read(self, source: Any, **options: Unpack[Options]) -> Dataset:
        """Returns a Dataset that reads from files, a Kafka topic, a DataFrame or an iterator.

        Args:
            source: A file, a folder, a pattern or a URL; a DataFrame or an Arrow table; or a list of them.
                With `follow=True`, it can also be an iterable of dicts, such as a generator. A background
                thread sends the items to the job as they arrive, and the stream ends after the last one.
            **options: The job's options. With `format="files"`, which is the default for images, audio,
                video and PDFs, each file becomes one record with the columns `path`, `size` and `content`.
                With `follow=True`, the Dataset is a stream that keeps reading as the files or the topic
                grow. Otherwise, the job reads only the data that already exists.
        """
        if isinstance(source, Dataset):
            raise TypeError("the source already is a Dataset: use it as it is, or call its materialize()")
        if isinstance(source, list) and source and all(hasattr(type(part), "columns") for part in source):
            return self.read(source[0], **options).union(*source[1:])
        if {**self._target.options, **options}.get("follow") and is_iterable_of_records(source):
            from ._feed import Items

            return Dataset(Pipeline(self._target, items=Items(source), options=options))
        return Dataset(Pipeline(self._target, sources_of(source), options=options))

    read_parquet = _reader_of("parquet")
    read_csv = _reader_of("csv")
    read_json = _reader_of("json")
    read_avro = _reader_of("avro")

    @also(path="source", table="source")
    def read_delta(
        self,
        source: Any,
        *,
        version: int | str | datetime | None = None,
        columns: Names | None = None,
        **options: Any,
    ) -> Dataset:
        """Returns the rows of a Delta table.

        Args:
            source: The table's folder or URL, or a `deltalake.DeltaTable`.
            version: The version to read, as a version number or a timestamp.
            columns: The columns to read. By default, all columns are read.
            **options: The job's options.
        """
        if hasattr(source, "table_uri"):
            source, version = source.table_uri, source.version() if version is None else version
        data = self.read(_versioned_path(source, version), format="delta", **options)
        return data.select(columns) if columns else data

    @also(table="source", table_identifier="source", selected_fields="columns")
    def read_iceberg(
        self, source: Any, *, snapshot_id: int | None = None, columns: Names | None = None, **options: Any
    ) -> Dataset:
        """Returns the rows of an Iceberg table.

        Args:
            source: An `iceberg://HOST/NAMESPACE/TABLE` URL, a metadata file, a folder, or a PyIceberg
                table.
            snapshot_id: The ID of the snapshot to read instead of the current one.
            columns: The columns to read. By default, all columns are read.
            **options: The job's options.
        """
        source = getattr(source, "metadata_location", source)
        data = self.read(_versioned_path(source, snapshot_id), format="iceberg", **options)
        return data.select(columns) if columns else data

    @also(query="sql", table_name="sql", con="conn", uri="conn", connection="conn", connection_factory="conn")
    def read_sql(self, sql: str, conn: str, *, columns: Names | None = None, **options: Any) -> Dataset:
        """Returns the rows of a table, a view or a query in PostgreSQL.

        Args:
            sql: The name of a table or view, or a query. Queries are not supported on a cluster.
            conn: The database URL, such as `postgres://user@host/name`. The password is read from
                `PGPASSWORD` or `~/.pgpass`.
            columns: The columns to read. By default, all columns are read.
            **options: The job's options.
        """
        scheme, _, rest = conn.partition("://") if isinstance(conn, str) else ("", "", "")
        if scheme.partition("+")[0] not in ("postgres", "postgresql"):
            raise TypeError(
                "read_sql takes the URL of a PostgreSQL database, as in 'postgres://user@host/name'; "
                "read_splits reads other databases with their own drivers"
            )
        is_query = len(re.sub(r'"[^"]*"', "name", sql).split()) > 1  # a quoted name may have spaces
        what = f"query={sql}" if is_query else f"table={quote(sql)}"
        data = self.read(f"postgres://{rest}{'&' if '?' in rest else '?'}{what}", **options)
        return data.select(columns) if columns else data

    @_reader_aliases
    def read_text(
        self, source: Any, *, drop_empty_lines: bool = True, include_paths: bool = False, **options: Any
    ) -> Dataset:
        """Returns a record for each line, with the column `text`, and optionally the file's `path`."""
        path = {"path": "filename"} if include_paths else {}
        lines = self.read(source, format="lines", **options).select(text="line", **path)
        return lines.filter(r"regexp_matches(text, '\S')") if drop_empty_lines else lines

    @_reader_aliases
    def read_binary_files(self, source: Any, *, include_paths: bool = False, **options: Any) -> Dataset:
        """Returns a record for each file, with the column `bytes`, and optionally `path`."""
        return self.read(source, format="files", **options).select(["path"] * include_paths, bytes="content")

    @_reader_aliases
    def from_glob_path(self, source: Any, **options: Any) -> Dataset:
        """Returns the `path` and the `size` of each file."""
        return self.read(source, format="files", **options).select("path", "size")

    @_reader_aliases
    def read_images(
        self,
        source: Any,
        *,
        size: tuple[int, int] | None = None,
        mode: str | None = None,
        include_paths: bool = False,
        **options: Any,
    ) -> Dataset:
        """Returns each image as an array, in the column `image`. The workers need Pillow and numpy.

        Args:
            source: The files, as in `read`. Text files such as `labels.csv` are skipped.
            size: Resizes each image to this `(height, width)`.
            mode: Converts each image to this Pillow mode, such as `"RGB"`.
            include_paths: Adds the column `path`.
            **options: The job's options.
        """

        def decode(file: Any) -> Any:
            import io

            import numpy as np
            from PIL import Image

            if file["path"].lower().endswith((".txt", ".md", ".csv", ".json", ".jsonl", ".xml", ".yaml")):
                return None
            image = Image.open(io.BytesIO(file["content"])).convert(mode)  # it also applies a palette
            if size:
                image = image.resize((size[1], size[0]), Image.Resampling.BILINEAR)
            return {"image": np.asarray(image), **({"path": file["path"]} if include_paths else {})}

        return self.read(source, format="files", **options).map(decode, retries=0)

    def read_splits(
        self,
        splits: Iterable[Any],
        read: Callable[..., Any],
        *,
        columns: Names | Mapping[str, str] | None = None,
        **options: Any,
    ) -> Dataset:
        """Returns a Dataset that reads from a custom data source.

        You divide the source into independent parts, called splits, and the workers call `read` separately
        for each split. The output of a call is buffered on the worker's disk, and is discarded if the call
        fails.

        Args:
            splits: Picklable values that identify the splits, such as paths or key ranges. The iterable is
                consumed immediately.
            read: The function that reads a split, called as `read(split, columns)` or `read(split)`. As in
                `map`, it can be async or a callable class. It yields or returns Arrow batches or tables,
                DataFrames, records, or lists of these. A `dict` whose values are all lists or arrays is
                treated as a table, so wrap it in a list if you mean a single record.
            columns: A schema such as `"id BIGINT, name VARCHAR"`, or a list of column names. With a schema,
                `read` receives the names of the columns that later steps use (always at least one). With a
                list, `read` receives the whole list, and the Dataset contains only those columns. By
                default, `read` receives None.
            **options: Options for this step (see `StepOptions`) and for the whole job (see `Options`).

        Examples:
            >>> import millrace as mill
            >>> def read(year):
            ...     for month in range(1, 13):
            ...         yield {"year": year, "month": month}
            >>> mill.read_splits([2024, 2025], read).count()
            24
        """
        from . import _splits

        return _splits.dataset(self._target, splits, read, columns, options)

    @_reader_aliases
    def read_webdataset(
        self,
        source: Any,
        *,
        decoder: _webdataset.Coder = True,
        suffixes: Names | None = None,
        include_paths: bool = False,
        **options: Any,
    ) -> Dataset:
        """Reads tar files in the WebDataset format.

        Each sample becomes a record with the column `__key__` and one column per file extension.

        Args:
            source: The shards, specified as in `read`. A name can contain a range, such as
                `train-{000..099}.tar`.
            decoder: By default, images and `npy` files are decoded into arrays, which requires Pillow and
                numpy on the workers. Pass None to keep them as bytes. To decode them yourself, pass a
                function that receives and returns a sample, or a list of such functions. `txt`, `cls` and
                `json` files are always decoded.
            suffixes: Keeps only these extensions.
            include_paths: Adds the column `__url__`, with the shard's path.
            **options: The job's options.
        """
        data = self.read(_webdataset.expand_shards(source), format="webdataset", **options)
        path = {"__url__": "filename"} if include_paths else {}
        if suffixes:
            data = data.select("__key__", suffixes, **path)
        elif path:
            data = data.sql("SELECT *, filename AS __url__ FROM input")
        for step in _webdataset.coder_functions(decoder, _webdataset.decoder):
            data = data.map(step, retries=0)
        return data

    @_reader_aliases
    def range(self, n: int, **options: Unpack[Options]) -> Dataset:
        """Returns the integers from 0 to `n` - 1, in the column `id`."""
        return self.sql(f"SELECT range AS id FROM range({operator.index(n)})", **options)

    @_reader_aliases
    def from_items(self, items: Iterable[Any], **options: Unpack[Options]) -> Dataset:
        """Returns a Dataset with one record for each item.

        A `dict` becomes a record, and any other item is stored in the column `item`. The values can be of
        any type that a function in a Dataset can return.
        """
        refuse_stream_items(items, "from_items", "use the Dataset as it is")
        records = [dict(item) if isinstance(item, Mapping) else {"item": item} for item in items]
        if not records:  # like a function without results, it has no columns
            return self.read({"item": []}, **options).map(lambda _: None)
        return self.read(records, **options)

    def from_numpy(self, array: Any, **options: Unpack[Options]) -> Dataset:
        """Returns a record for each row of an array, or of a list of arrays, with the column `data`."""
        rows = [row for part in array for row in part] if isinstance(array, list) else array
        return self.read({"data": rows}, **options)

    from_pandas = from_arrow = from_pydict = read
    from_pylist = from_items
    read_deltalake = scan_delta = read_delta
    scan_iceberg = read_iceberg
