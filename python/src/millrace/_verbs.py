"""The methods of a Dataset that are queries."""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from . import _advice
from ._aliases import JOINS, also, step_options
from ._function import Function
from ._options import to_text
from ._steps import BatchFormat, Names, Steps, listed, quoted
from ._streams import USE_STATE, USE_TAKE, needs_end, refuse_stream

if TYPE_CHECKING:
    from datetime import timedelta

    from typing_extensions import Self, Unpack

    from ._dataset import Dataset
    from ._options import StepOptions

# SQL's UNION would turn numbers into text, and round decimals. This allows only other widths, and integers
# with DOUBLE.
_SAME_TYPES = r"""NOT EXISTS (
FROM (DESCRIBE input) AS a JOIN (DESCRIBE {}) AS b ON lower(a.column_name) = lower(b.column_name)
WHERE CASE WHEN 1 < list_unique([
  regexp_replace(replace(t, 'FLOAT', 'DOUBLE'), 'U?(TINY|SMALL|BIG|HUGE)INT|U?INTEGER|\d+,|\d*]', '', 'g')
  FOR t IN [a.column_type, b.column_type] IF t != '"NULL"'])
AND list_sort([a.column_type, b.column_type])::VARCHAR
  NOT SIMILAR TO '.(BIGINT, DOUBLE|DOUBLE, \w*INT(EGER)?).'
THEN error(printf('union: the column %s is %s and %s: cast one with with_column',
  a.column_name, a.column_type, b.column_type)) END)"""
# Each side lists the columns whose integers a DOUBLE would round. None of them may become a DOUBLE.
_MARK_LARGE_INTS = """SELECT *, list_value(UNPACK(CASE WHEN suffix(typeof(COLUMNS(*)), 'INT')
AND abs(TRY_CAST(COLUMNS(*) AS HUGEINT)) > 9007199254740992
THEN lower(alias(COLUMNS(*))) END)) AS __large"""
_NOT_ROUNDED = """CASE WHEN typeof(COLUMNS(*)) = 'DOUBLE' AND list_contains(__large, lower(alias(COLUMNS(*))))
THEN error(printf('union: DOUBLE would round the integers of the column %s: cast one side with with_column',
  alias(COLUMNS(*)))) ELSE true END"""


def _select_list(names: Sequence[Names], computed: Mapping[str, str] | None = None) -> list[str]:
    return [
        *map(quoted, listed(*names)),
        *(f"({sql}\n) AS {quoted(n)}" for n, sql in (computed or {}).items()),
    ]


def _random_sql(seed: int | None) -> str:
    """Returns SQL for a number from 0 to 1 for each record."""
    if seed is None:
        return "random()"
    # One hash would leave the same records next to each other for every seed.
    return f"(hash(hash(row_number() OVER (), {operator.index(seed)})) >> 11) / 2 ** 53"


class Verbs(Steps):
    """The part of Dataset that writes SQL for the caller."""

    def select(self, /, *names: Names, **computed: str) -> Self:
        """Selects columns by name, and computes new columns from SQL expressions.

        For example, `select("id", total="price * count")` returns the columns `id` and `total`.
        """
        if isinstance(computed.get("cols"), list):  # Ray Data's keyword
            names = (*names, computed.pop("cols"))
        return self._add_stage(f"SELECT {', '.join(_select_list(names, computed))} FROM input")

    def drop_columns(self, cols: Names, *more: str) -> Self:
        """Removes columns."""
        names = ", ".join(_select_list([cols, *more]))
        return self._add_stage(f"SELECT * EXCLUDE ({names}) FROM input") if names else self

    def rename_columns(self, names: Mapping[str, str] | Sequence[str]) -> Self:
        """Renames columns, as in `rename_columns({"old": "new"})`.

        If you pass a list of new names instead, they are assigned to the columns from left to right.
        """
        if not isinstance(names, Mapping):
            return self._add_stage(f"FROM (FROM input) AS renamed({', '.join(_select_list([names]))})")
        pairs = ", ".join(f"{quoted(old)} AS {quoted(new)}" for old, new in names.items())
        exist = "".join(f" OR input.{quoted(old)} IS NULL" for old in names)  # RENAME ignores a wrong name
        return self._add_stage(f"SELECT * RENAME ({pairs}) FROM input WHERE true{exist}") if names else self

    def with_column_renamed(self, existing: str, new: str) -> Self:
        """Renames one column."""
        return self.rename_columns({existing: new})

    def drop_null(self, *cols: Names) -> Self:
        """Removes records with NULL in any of the given columns. By default, all columns are checked."""
        return self.filter(" AND ".join(f"{c} IS NOT NULL" for c in _select_list(cols) or ["COLUMNS(*)"]))

    @needs_end("use since= to skip old input")
    def offset(self, num: int) -> Self:
        """Skips the first `num` records."""
        return self._add_stage(f"FROM input OFFSET {operator.index(num)}")

    @also(num="num_blocks", target_num_rows_per_block=None)
    def repartition(self, num_blocks: int | None = None, *, shuffle: bool = False) -> Self:
        """Combines all records into a single partition if `num_blocks` is 1.

        After `repartition(1)`, writing to a folder produces one file, and a batch function without a
        `batch_size` receives all records in one call. Any other number is ignored, because Millrace
        partitions the work automatically.
        """
        if num_blocks == 1:
            refuse_stream(self._pipeline, "repartition(1)", "leave it out")
        data = type(self)(replace(self._pipeline, is_one_block=num_blocks == 1))
        return data.shuffle() if shuffle else data

    def into_batches(self, batch_size: int) -> Self:
        """Exists for compatibility, and ignores `batch_size` because Millrace sizes batches automatically.

        To control how many records a function receives per call, pass `batch_size` to that function's step,
        for example to `map_batches`.
        """
        return self.repartition()

    @needs_end(USE_TAKE)
    @also(limit="n", num="n")
    def limit(self, n: int, *, offset: int = 0) -> Self:
        """Keeps the first `n` records, after skipping `offset` records."""
        if min(operator.index(n), operator.index(offset)) < 0:
            raise ValueError(f"a number of records can't be negative: {min(n, offset)}")
        return self._add_stage(f"FROM input LIMIT {n}" + (f" OFFSET {offset}" if offset else ""))

    @needs_end(USE_STATE)
    @also(by="key", desc="descending")
    def sort(self, key: Names, descending: bool | Sequence[bool] = False) -> Self:
        """Sorts by one or more columns, with NULLs last. The order of ties is unspecified.

        `descending` can be a single value, or a list with one value per column.
        """
        keys = _select_list([key])
        flags = descending if isinstance(descending, Sequence) else [descending] * len(keys)
        if len(flags) != len(keys) or any(flag not in (True, False) for flag in flags):
            raise ValueError('expected one direction, or one for each key: sort(["a", "b"], [True, False])')
        order = [name + " DESC" * flag for name, flag in zip(keys, flags, strict=True)]
        return self._add_unordered_query("FROM input", order)

    @needs_end("shuffle each batch in map_batches")
    @also(num_blocks=None)
    def shuffle(self, seed: int | None = None) -> Self:
        """Shuffles all records, even if they don't fit in memory. Pass `seed` for a reproducible order."""
        data = self if seed is None else self._with_stable_order()
        return data._add_stage(f"FROM input ORDER BY {_random_sql(seed)}")

    @also(frac="fraction", n="size")
    def sample(
        self, fraction: float | None = None, *, size: int | None = None, seed: int | None = None
    ) -> Self:
        """Returns a random sample of the records.

        Pass either `fraction`, the probability of keeping each record, or `size`, the number of records to
        keep. Pass `seed` to make the sample reproducible.
        """
        if size is not None or seed is not None:
            refuse_stream(self._pipeline, "sample with size= or seed=", "give only a fraction")
        if fraction is None and size is not None:
            return self.shuffle(seed).limit(size)
        if fraction is None or size is not None or not 0 <= fraction <= 1:
            raise ValueError("sample takes either a fraction from 0 to 1, or size=N")
        condition = f"{_random_sql(seed)} < {float(fraction)}"
        if seed is None:
            return self.filter(condition)
        return self._with_stable_order()._add_stage(f"FROM input QUALIFY {condition}")

    @needs_end("filter by a hash of a column")
    def shard(self, num_shards: int, index: int) -> Self:
        """Divides the records round-robin into `num_shards` shards, and keeps shard `index` (zero-based)."""
        if not 0 <= operator.index(index) < operator.index(num_shards):
            raise ValueError(f"index must be from 0 to {num_shards - 1}, not {index}")
        if any(isinstance(stage, str) and _random_sql(None) in stage for stage in self._pipeline.stages):
            raise ValueError(
                "shard needs the same records in the same order in every run, or the shards would overlap: "
                "give shuffle or sample a seed"
            )
        return self._with_stable_order()._add_stage(
            f"FROM input QUALIFY (row_number() OVER () - 1) % {num_shards} = {index}"
        )

    def distinct(self, *on: Names) -> Self:
        """Removes duplicates, comparing the given columns, or all columns by default.

        An arbitrary record is kept from each set of duplicates.
        """
        keys = ", ".join(_select_list(on))
        return self._add_unordered_query(f"SELECT DISTINCT {keys and f'ON ({keys}) '}* FROM input")

    def explode(self, column: Names, *more: str) -> Self:
        """Expands a list column into one record per element.

        An empty list produces one record with NULL in that column. If you specify multiple columns, their
        lists are zipped together.
        """
        items = ", ".join(f"unnest({name}) AS {name}" for name in _select_list([column, *more]))
        padded = f"SELECT * REPLACE ({items}), unnest([0]) AS __padding FROM input"
        return self._add_stage(f"SELECT * EXCLUDE __padding FROM ({padded})")

    @needs_end("name all files or topics in one read")
    def union(self, *others: Any) -> Self:
        """Appends the records of other Datasets, DataFrames or files.

        Columns are matched by name, and missing columns are filled with NULL.
        """
        data = self
        for other in others:
            name = data._new_table_name()
            second = f"{_MARK_LARGE_INTS} FROM {name} WHERE {_SAME_TYPES.format(name)}"
            both = f"{_MARK_LARGE_INTS} FROM input UNION ALL BY NAME {second}"
            query = f"SELECT * EXCLUDE __large FROM ({both}) WHERE {_NOT_ROUNDED}"
            data = data._add_stage(
                query, {name: other._with_stable_order() if isinstance(other, Verbs) else other}
            )
            data = data._with_empty_fallback(name, query, "FROM input")
        return data

    @also(ds="other", left_on="on", join_type="how", num_partitions=None)
    def join(self, other: Any, on: Names = (), how: str = "inner", *, right_on: Names | None = None) -> Self:
        """Joins this Dataset with `other` on equal keys. NULL keys never match, and the result is unordered.

        Args:
            other: A Dataset, a DataFrame or a path. If both sides contribute a column named `x`, the one
                from `other` is renamed to `x_1`.
            on: The key columns.
            how: `"inner"`, `"left"`, `"right"`, `"outer"`, `"semi"`, `"anti"` or `"cross"`.
            right_on: The key columns of `other`, if their names differ.
        """
        name, left, right = self._new_table_name(), _select_list([on]), _select_list([right_on or on])
        if how not in JOINS:
            raise ValueError(f"how must be one of {', '.join(JOINS)}, not {how!r}")
        if len(left) != len(right) or bool(left) == (how == "cross"):
            raise ValueError('join needs on= with as many keys as right_on=, or how="cross" without keys')
        if left != right:
            match = " ON " + " AND ".join(f"input.{a} = {name}.{b}" for a, b in zip(left, right, strict=True))
        else:
            match = f" USING ({', '.join(left)})" if left else ""

        start, nulls = f"FROM (FROM input {JOINS[how]} JOIN", ", ".join(f"NULL AS {key}" for key in right)
        data = self._add_unordered_query(f"{start} {name}{match})", tables={name: other})
        return data._with_empty_fallback(
            name, f"{start} {name} ", f"{start} (SELECT {nulls} WHERE false) AS {name} "
        )

    @also(num_partitions=None)
    def groupby(self, key: Names | None, *more: str) -> Groups:
        """Groups the records by the given columns. NULL is grouped like any other value."""
        return Groups(cast("Dataset", self), listed(key or (), *more))

    def aggregate(self, /, *sql: Names, **named: str) -> Dataset:
        """Like `Groups.aggregate`, but aggregates the whole Dataset into a single record."""
        return self.groupby(None).aggregate(*sql, **named)

    def _new_table_name(self) -> str:
        return f"other_{len(self._pipeline.stages) + 1}"

    def _with_empty_fallback(self, table: str, old: str, new: str) -> Self:
        return type(self)(replace(self._pipeline, if_empty={**self._pipeline.if_empty, table: (old, new)}))

    def _add_unordered_query(
        self, query: str, keys: Sequence[str] = (), tables: Mapping[str, Any] | None = None
    ) -> Self:
        """Adds a query that sorts by `keys` only, and records a slower variant that also orders the ties."""
        pipeline = self._add_stage(f"{query} ORDER BY {', '.join(keys)}" if keys else query, tables)._pipeline
        total = f"{query} ORDER BY {', '.join([*keys, 'hash(*COLUMNS(*))'])}"
        return type(self)(replace(pipeline, ordered={**pipeline.ordered, len(pipeline.stages) - 1: total}))

    def _with_stable_order(self) -> Self:
        """Returns a Dataset whose records are in the same order in every run."""
        return type(self)(self._pipeline.with_stable_order())

    select_columns = select
    exclude = drop_columns
    with_columns_renamed = rename_columns
    into_partitions = repartition
    random_shuffle = randomize_block_order = shuffle
    random_sample = sample
    drop_duplicates = distinct
    concat = union
    group_by = groupby
    agg = aggregate


def _aggregation(name: str, function: str) -> Callable[..., Dataset]:
    def method(self: Groups, on: Names = (), *more: str) -> Dataset:
        if not on:
            others = f"* EXCLUDE ({', '.join(_select_list(self._keys))})" if self._keys else "*"
            return self.aggregate(rf'{function}(COLUMNS({others})) AS "{name}(\0)"')
        return self.aggregate(**{f"{name}({c})": f"{function}({quoted(c)})" for c in listed(on, *more)})

    method.__name__ = name
    method.__doc__ = f"Computes SQL's `{function}` per group. The result for column `x` is named `{name}(x)`."
    return method


def _aggregate_as_sql(name: str, function: str) -> Callable[..., str]:
    def as_sql(on: str | None = None, *, alias_name: str | None = None) -> str:
        label = alias_name or f"{name}({on or ''})"
        return f"{function}({quoted(on) if on else '*'}) AS {quoted(label)}"

    return as_sql


# Ray Data's classes for `aggregate`.
Count, Sum, Min, Max = (_aggregate_as_sql(name, name) for name in ("count", "sum", "min", "max"))
Mean, Std = _aggregate_as_sql("mean", "avg"), _aggregate_as_sql("std", "stddev_samp")


class Groups:
    """Grouped records, as returned by `Dataset.groupby`.

    The result of an aggregation contains the key columns followed by the aggregates, and is sorted by key.
    Aggregates ignore NULL values.

    In a stream, aggregates are running totals, so a group's record is emitted again whenever it changes. To
    produce one record per time window instead, compute a `time_bucket` column with `select` and group by
    it, or use `sql`.
    """

    def __init__(self, data: Dataset, keys: list[str]) -> None:
        self._data, self._keys = data, keys

    if not TYPE_CHECKING:  # a type checker would accept every name

        def __getattr__(self, name: str) -> object:
            raise _advice.attribute_error("'Groups' object", name, _advice.GROUPS)

    def aggregate(self, /, *sql: Names, **named: str) -> Dataset:
        """Computes SQL aggregates for each group, as in `aggregate("max(day)", total="sum(price)")`."""
        if not all(isinstance(text, str) for text in (*listed(*sql), *named.values())):
            raise TypeError('an aggregate is SQL, as in aggregate(total="sum(price)")')
        keys = _select_list(self._keys)
        columns = ", ".join([*keys, *(f"{text}\n" for text in listed(*sql)), *_select_list([], named)])
        groups = f"GROUP BY {', '.join(keys) or '()'}"
        if keys and not self._data._pipeline.is_stream:
            groups += f" ORDER BY {', '.join(keys)}"
        return self._data._add_stage(f"SELECT {columns} FROM input {groups}")

    def count(self, *on: Names) -> Dataset:
        """Counts the records in each group, and names the result column `count()`.

        If you specify columns, it counts their non-NULL values instead. The result for a column `x` is
        named `count(x)`.
        """
        counts = {f"count({c})": f"count({quoted(c)})" for c in listed(*on)}
        return self.aggregate(**(counts or {"count()": "count(*)"}))

    sum = _aggregation("sum", "sum")
    min = _aggregation("min", "min")
    max = _aggregation("max", "max")
    mean = _aggregation("mean", "avg")
    std = _aggregation("std", "stddev_samp")

    @also(fn="function")
    def map_groups(
        self,
        function: Callable[..., Any],
        *,
        batch_format: BatchFormat = "numpy",
        **options: Unpack[StepOptions],
    ) -> Dataset:
        """Calls a function once per group, passing all of the group's records as one batch.

        The function receives and returns batches in the same way as in `map_batches`.
        """
        refuse_stream(self._data._pipeline, "map_groups", "use map_with_state")
        if not self._keys:
            raise ValueError(
                'map_groups needs a key: for a single group, add with_column("all", "true") and group by it'
            )
        given = {"batch_format": batch_format or "arrow", **options}
        return self._data._add_call("map_groups", function, given, group_by=self._keys)

    def map_with_state(
        self,
        function: Callable[..., Any],
        *,
        ttl: float | str | timedelta | None = None,
        **options: Unpack[StepOptions],
    ) -> Dataset:
        """Calls `function(record, state)` for each record in order, keeping a separate state for each key.

        `state` is a `dict` that persists between calls for the same key. A stream saves the states together
        with its results, whereas a job over finite input starts with empty states.

        Args:
            function: Modifies `state` in place, and returns or yields records as in `map`. The state can
                contain only plain data, and is deleted if the function leaves it empty. The function can't
                be async.
            ttl: If set, a key's state expires when no record has arrived for that key for this long, or
                when the input ends. Before the state is deleted, the function is called one last time, with
                None as the record.
            **options: Options for this step and for the whole job. `batch_size`, `batch_format`, `threads`
                and `concurrency` are not supported.
        """
        from ._type_hints import columns_of

        if not self._keys:
            raise ValueError(
                'map_with_state needs a key: to keep a single state, add with_column("all", "true") '
                "and group by it"
            )
        if Function(function).shares_process:
            raise TypeError("map_with_state makes one call after another, so its function can't be async")
        given = step_options(options)
        for name in ("batch_size", "batch_format", "threads", "concurrency"):
            if given.get(name):
                raise TypeError(
                    f"map_with_state makes one call after another, each for one record: leave out {name}="
                )
        return self._data._add_call(
            "map_with_state",
            function,
            {"columns": columns_of(function), **options},
            state_by=self._keys,
            state_ttl=None if ttl is None else to_text("ttl", ttl),
        )

    agg = aggregate
