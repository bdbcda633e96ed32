"""The methods of a Dataset that add a query or a function."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from ._aliases import also, step_options, with_call_arguments, with_single_quotes
from ._frames import source_of
from ._function import Function
from ._options import pop_limits
from ._pipeline import Call, Pipeline

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

    from ._options import Options, StepOptions

BatchFormat = Literal["numpy", "arrow", "pandas", "polars"]
Names = str | Sequence[str]

_STREAM_AS_TABLE = (
    "join and tables= need the end of the other Dataset, but follow=True never ends: "
    "leave out follow=True there, or join the path of a file, which a stream reloads when it changes; "
    'or read both topics as one stream, as in read("kafka://BROKER/orders,pays", follow=True), '
    "and pair their records with group_by(key).map_with_state"
)


def listed(*names: Any) -> list[str]:
    """Flattens column names that were passed individually or in lists."""
    return [name for part in names for name in (part if isinstance(part, (list, tuple)) else [part])]


def quoted(name: str) -> str:
    """Returns a column's name in SQL."""
    if not isinstance(name, str):
        raise TypeError(f"expected the name of a column, not {name!r}")
    return '"' + name.replace('"', '""') + '"'


def _set_columns_query(columns: Mapping[str, str]) -> str:
    """Returns a query that sets columns. Unlike `* REPLACE`, it needn't know whether they exist."""
    values = ", ".join(f"{quoted(name)} := ({sql}\n)" for name, sql in columns.items())
    return f"SELECT unnest(struct_update(__record, {values})) FROM input AS __record"


class Steps:
    """The part of Dataset on which all other verbs are built."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline

    def sql(self, query: str, tables: Mapping[str, Any] | None = None, **options: Unpack[Options]) -> Self:
        """Applies a SQL query, which can refer to this Dataset as the table `input`.

        Args:
            query: A query in DuckDB's SQL dialect.
            tables: Additional tables that the query can use, as a `dict` that maps each name to a path, a
                glob pattern, a DataFrame or a Dataset.
            **options: The job's options.
        """
        return self._add_stage(query, tables, **options)

    @also(fn="function")
    def map(self, function: Callable[..., Any], **options: Unpack[StepOptions]) -> Self:
        """Calls a function for each record.

        Args:
            function: Receives each record as a `dict`, or as a `str` for a line of a text file. It can
                return a record, a list of records or None, or it can yield records. It can also be an async
                function, or a callable class, which is instantiated once per process. If its return type is
                annotated as a dataclass, a TypedDict or a NamedTuple, that type determines `columns`.
            **options: Options for this step (see `StepOptions`) and for the whole job (see `Options`).
        """
        from ._type_hints import columns_of

        return self._add_call("map", function, {"columns": columns_of(function), **options})

    @also(fn="function")
    def map_batches(
        self,
        function: Callable[..., Any],
        *,
        batch_size: int | None = None,
        batch_format: BatchFormat = "numpy",
        **options: Unpack[StepOptions],
    ) -> Self:
        """Calls a function for each batch of records.

        Args:
            function: Receives a batch, and returns a `dict` of arrays, a DataFrame or an Arrow table. A
                two-dimensional array, such as embeddings of shape (records, 384), becomes a single column.
                If you pass a callable class, it is instantiated once per process.
            batch_size: The number of records per call. By default, the size starts at one record and grows
                according to the function's measured speed. This means that a value computed over a whole
                batch, such as a mean, can differ between runs.
            batch_format: The type of the argument: `"numpy"` for a `dict` with an array for each column,
                `"arrow"`, `"pandas"` or `"polars"`.
            **options: Options for this step (see `StepOptions`) and for the whole job (see `Options`).
        """
        batches = {"batch_size": batch_size, "batch_format": batch_format or "arrow"}
        return self._add_call("map_batches", function, {**batches, **options})

    @also(fn="condition", predicate="condition")
    def filter(
        self,
        condition: str | Callable[..., Any] = "",
        *,
        expr: str = "",
        inputs: Names = (),
        **options: Unpack[StepOptions],
    ) -> Self:
        """Keeps the records for which a condition is true.

        Args:
            condition: A SQL expression such as `"price > 5"`, or a function that receives a record and
                returns whether to keep it.
            expr: A condition in Ray Data's syntax, where double quotes, as in `"tea"`, denote a string
                rather than a column name.
            inputs: Columns to pass to the function as separate arguments, instead of the whole record.
            **options: Options for this step (see `StepOptions`) and for the whole job (see `Options`).
        """
        if (condition == "") == (expr == ""):
            raise TypeError('filter needs one condition, as in filter("price > 5")')
        if isinstance(condition, str):
            return self._add_stage(f"FROM input WHERE ({condition or with_single_quotes(expr)}\n)", **options)
        return self._add_call("filter", condition, options, filter=True, inputs=listed(inputs))

    def with_column(
        self,
        column_name: str,
        expr: str | Callable[..., Any],
        *,
        inputs: Names = (),
        batch_size: int | None = None,
        batch_format: BatchFormat | None = None,
        **options: Unpack[StepOptions],
    ) -> Self:
        """Adds or replaces a column. The other columns stay as they are.

        Args:
            column_name: The column's name.
            expr: A SQL expression such as `"price * 2"`, or a function that receives a record and returns
                the column's value.
            inputs: Columns to pass to the function as separate arguments, instead of the whole record.
            batch_size: Calls the function with this many records at a time. The function must return one
                value per record.
            batch_format: Calls the function with batches of this type, as in `map_batches`.
            **options: Options for this step (see `StepOptions`) and for the whole job (see `Options`).
        """
        if isinstance(expr, str):
            return self._add_stage(_set_columns_query({column_name: expr}), **options)
        batches = {"batch_size": batch_size, "batch_format": batch_format}
        return self._add_call(
            "with_column", expr, {**batches, **options}, column=column_name, inputs=listed(inputs)
        )

    def with_columns(self, columns: Mapping[str, str]) -> Self:
        """Adds or replaces multiple columns, each defined by a SQL expression over the existing columns."""
        if not all(isinstance(sql, str) for sql in columns.values()):
            raise TypeError("with_columns takes SQL: give each function to with_column")
        return self._add_stage(_set_columns_query(columns)) if columns else self

    def add_column(self, col: str, fn: Callable[..., Any], **options: Any) -> Self:
        """Like `with_column`, but `batch_format` defaults to `"pandas"`."""
        return self.with_column(col, fn, **{"batch_format": "pandas", **options})

    def _add_call(
        self,
        verb: str,
        function: Callable[..., Any],
        given: Mapping[str, Any],
        shared: Sequence[object] = (),
        drops_results: bool = False,
        **mode: Any,
    ) -> Self:
        """Adds a function. `shared` and `drops_results` are as in Function. `mode` has `python_options`."""
        function, given = with_call_arguments(function, given)
        gets_records = drops_results and given.get("batch_format") == "records"
        options = step_options({**given, "batch_format": "arrow"} if gets_records else given)
        shipped = Function(function, options.pop("args", ()), options.pop("kwargs", None), shared)
        shipped.drops_results = drops_results
        shipped.gets_records = gets_records
        shipped.skips_empty = drops_results and "batch_format" in options

        fields = {name: options.pop(name, None) for name in ("columns", "cpus", "gpus")}
        fields["memory_bytes"] = options.pop("memory", None)
        fields["limits"] = pop_limits(options) or None

        mode["threads"] = options.pop("threads", None) or None
        if {"batch_size", "batch_format"} & set(options):
            size, form = options.pop("batch_size", None), options.pop("batch_format", "numpy")
            mode.update(batches=True, size=size, format=form)
            if self._pipeline.is_one_block and not size and "group_by" not in mode:
                fields["exchange"] = "collect"
                return self._add_stage("FROM input")._add_stage(Call(verb, shipped, fields, mode), **options)
        return self._add_stage(Call(verb, shipped, fields, mode), **options)

    def _add_stage(
        self, stage: str | Call, /, tables: Mapping[str, Any] | None = None, **options: Any
    ) -> Self:
        earlier, new = self._pipeline.tables, {}
        for name, data in (tables or {}).items():
            table = data._pipeline if isinstance(data, Steps) else source_of(data)
            if isinstance(table, Pipeline) and table.is_stream:
                raise TypeError(_STREAM_AS_TABLE)
            if name not in earlier:
                new[name] = table
            elif earlier[name] != table:
                raise ValueError(f"an earlier stage already has the table {name}: omit it, or rename it")
        return type(self)(self._pipeline.with_stage(stage, new, **options))

    flat_map = map
    where = filter
