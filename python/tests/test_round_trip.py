"""Every Arrow type passes through identity functions unchanged, or a note names its column.

pyarrow makes the input and judges the output. Set MILLRACE_SEED to try other values and nestings.
"""

import datetime as dt
import os
import random
import re
from decimal import Decimal

import polars as pl
import pyarrow as pa
import pytest

import millrace as mill

ROWS = 12
FORMATS = ["records", "numpy", "pandas", "arrow", "polars"]
FLOATS = [0.0, -0.0, 1.5, 0.1, float("nan"), float("inf")]
TEXTS = ["", "a", "é😀\0", "NaN", "2026-01-01", "long " * 60]
BYTES = [b"", b"\xff\0", b"long " * 60]
TICKS = [0, -1, 1_234_567_891]


def integers(kind):
    low = -(2 ** (kind.bit_width - 1)) if pa.types.is_signed_integer(kind) else 0
    return pa.array([0, 1, low, low + 2**kind.bit_width - 1], kind)


def decimals(kind):
    return pa.array([Decimal(f"{n}E{-kind.scale}") for n in (0, -5, 10**kind.precision - 1)], kind)


# Samples of the types that must come back unchanged, without a note.
COMMON = [
    pa.array([True, False]),
    *(integers(pa.type_for_alias(f"{sign}int{bits}")) for sign in ("", "u") for bits in (8, 16, 32, 64)),
    *(pa.array(FLOATS).cast(kind) for kind in ("float32", "float64")),
    *(pa.array(TEXTS, kind) for kind in ("string", "large_string")),
    *(pa.array(BYTES, kind) for kind in ("binary", "large_binary")),
    *(decimals(pa.decimal128(*digits)) for digits in ((9, 2), (38, 10), (38, 0))),
    pa.array([1, -(2**62)], pa.decimal128(38, 0)),
    pa.array([dt.date.min, dt.date(2026, 2, 28), dt.date.max]),
    pa.array([dt.time.min, dt.time.max]),
    *(pa.array(TICKS, pa.timestamp(unit)) for unit in ("s", "ms", "us", "ns")),
    *(pa.array(TICKS, pa.timestamp("ns", zone)) for zone in ("UTC", "Asia/Tokyo")),
    pa.array([1792888200 * 10**6, 1792891800 * 10**6], pa.timestamp("us", "Europe/Vienna")),  # 02:30 twice
    *(pa.array(TICKS, pa.duration(unit)) for unit in ("s", "ms", "us")),
]
RARE = [
    pa.nulls(1),
    pa.array(FLOATS).cast("float16"),
    pa.array(TEXTS, pa.string_view()),
    pa.array(BYTES, pa.binary_view()),
    pa.array([b"ab", b"\0\0"], pa.binary(2)),
    *map(decimals, (pa.decimal32(9, 2), pa.decimal64(18, 0), pa.decimal256(76, 20))),
    pa.array([dt.date(2026, 2, 28)], pa.date64()),
    *(pa.array([0, 86_399], kind) for kind in (pa.time32("s"), pa.time32("ms"), pa.time64("ns"))),
    pa.array(TICKS, pa.duration("ns")),
    pa.array(TICKS, pa.timestamp("ms", "+02:00")),
    *(
        pa.array([span], pa.month_day_nano_interval())
        for span in ((1, 2, 3), (0, 2, 3000), (0, 0, 10**14), (0, 0, -1000))
    ),
    pa.array([bytes(range(16))], pa.uuid()),
    pa.array(['{"a":[1,"x"]}', '"text"', "5"], pa.json_()),
    pa.array([0, 1], "int8").cast(pa.bool8()),
    pa.array([b"x"], pa.opaque(pa.binary(), "shape", "vendor")),
    pa.array([range(6)], pa.fixed_shape_tensor(pa.float32(), [2, 3])),
    pa.array([range(6)], pa.list_(pa.int8(), 6)).cast(pa.fixed_shape_tensor(pa.int8(), [2, 3], None, [1, 0])),
    pa.array([[("k", 1), ("k", 2)]], pa.map_(pa.string(), pa.int8())),
    pa.array([[([1], 1)]], pa.map_(pa.list_(pa.int8()), pa.int8())),
    pa.array([{}], pa.struct([])),
    pa.StructArray.from_arrays([[1], ["x"]], ["a", "a"]),
    pa.array(TEXTS).dictionary_encode(),
    pa.DictionaryArray.from_arrays(pa.array([1, 2], "int8"), ["unused", "low", "high"], ordered=True),
    pa.array([5, 7]).dictionary_encode(),
]


class Maker(random.Random):
    """Makes random arrays. Each nesting takes a length, and a function that makes its items."""

    has_nulls = False

    def nulls(self, n):
        return [self.has_nulls and self.random() < 0.3 for _ in range(n)]

    def mask(self, n):
        return pa.array(self.nulls(n), pa.bool_())

    def offsets(self, n):
        ends = [0]
        for _ in range(n):
            ends.append(ends[-1] + self.randrange(3))
        return ends

    def array(self, n, samples, nestings):
        if nestings:
            return getattr(self, nestings[0])(n, lambda count: self.array(count, samples, nestings[1:]))
        null = pa.nulls(1, samples.type)
        rows = [
            null if is_null else samples.slice(self.randrange(len(samples)), 1) for is_null in self.nulls(n)
        ]
        return pa.concat_arrays([samples[:0], *rows])

    def list(self, n, items, kind=pa.ListArray):
        ends = self.offsets(n)
        return kind.from_arrays(ends, items(ends[-1]), mask=self.mask(n))

    def large_list(self, n, items):
        return self.list(n, items, pa.LargeListArray)

    def fixed(self, n, items):
        return pa.FixedSizeListArray.from_arrays(items(2 * n), 2, mask=self.mask(n))

    def struct(self, n, items):
        return pa.StructArray.from_arrays([items(n), items(n)], ["b", "a"], mask=self.mask(n))

    def map(self, n, items):
        ends = self.offsets(n)
        keys = pa.array(map(str, range(ends[-1])), "string")
        return pa.MapArray.from_arrays(ends, keys, items(ends[-1]), mask=self.mask(n))

    def list_view(self, n, items, kind=pa.ListViewArray):
        return kind.from_arrays(self.choices(range(3), k=n), [2] * n, items(4), mask=self.mask(n))

    def large_list_view(self, n, items):
        return self.list_view(n, items, pa.LargeListViewArray)

    def run_end(self, n, items):
        return pa.RunEndEncodedArray.from_arrays([1, n - 1, n], items(3))

    def sparse_union(self, n, items):
        members = pa.array(self.choices([0, 1], k=n), "int8")
        return pa.UnionArray.from_sparse(members, [items(n), pa.array(["x"] * n)])

    def dense_union(self, n, items):
        members, rows = pa.array(self.choices([0, 1], k=n), "int8"), pa.array(range(n), "int32")
        return pa.UnionArray.from_dense(members, rows, [items(n), pa.array(["x"] * n)])


NESTINGS = ["list", "large_list", "fixed", "struct", "map"]
RARE_NESTINGS = ["list_view", "large_list_view", "run_end", "sparse_union", "dense_union"]
NOT_IN_POLARS = "union|run_end|<.*(decimal256|interval)|a: int64, a:"
if pl.__version__.startswith("2.0."):  # Polars 2.0, the last for Python 3.10, panics on nested small decimals
    NOT_IN_POLARS += "|<.*decimal(32|64)"


def columns(all_samples, nestings):
    maker = Maker(os.environ.get("MILLRACE_SEED", "0"))
    for samples in all_samples:
        for maker.has_nulls in (False, True):
            for nesting in nestings(maker):
                yield maker.array(ROWS, samples, nesting)


def exact(value):
    """Returns a scalar in a form in which NaN equals itself, and every digit counts."""
    if not value.is_valid:
        return None
    if isinstance(value, pa.StructScalar):
        return [exact(value[i]) for i in range(value.type.num_fields)]
    if isinstance(value, pa.ListScalar):
        return [exact(item) for item in value.values]
    inner = value.value if hasattr(value, "value") else value.as_py()
    return exact(inner) if isinstance(inner, pa.Scalar) else repr(inner)


def changes(arrays, formats, capsys):
    """Runs identity functions. Returns the changes and the notes, each by column."""
    table = pa.table({f"c{i}": values for i, values in enumerate(arrays)})
    data = mill.read(table, slots=1, batches=1, retries=0)
    for size, form in zip((5, 7), formats, strict=False):
        data = (
            data.map(lambda r: r)
            if form == "records"
            else data.map_batches(lambda b: b, batch_size=size, format=form)
        )
    result, changed = data.to_arrow(), {}
    result.validate(full=True)
    assert result.column_names == table.column_names
    for name, before, after in zip(table.column_names, table.columns, result.columns, strict=True):
        if before.type != after.type:
            changed[name] = f"{before.type} became {after.type}"
        for old, new in zip(map(exact, before), map(exact, after), strict=True):
            if old != new:
                changed.setdefault(name, f"{before.type}: {old} became {new}")
    return changed, dict(re.findall(r'column "(c\d+)(.*)', capsys.readouterr().err))


CHAINS = [*FORMATS, "records-records", "numpy-pandas", "arrow-polars"]


@pytest.mark.parametrize("chain", CHAINS)
@pytest.mark.costly
def test_common_types_are_unchanged(chain, capsys):
    arrays = columns(COMMON, lambda maker: [maker.choices(NESTINGS, k=depth) for depth in (0, 1, 3)])
    assert changes(arrays, chain.split("-"), capsys) == ({}, {})


@pytest.mark.parametrize("chain", CHAINS)
@pytest.mark.costly
def test_other_types_are_unchanged_or_noted(chain, capsys):
    arrays = [
        *columns(RARE, lambda maker: [[], maker.choices(NESTINGS)]),
        *columns([integers(pa.int64())], lambda _: zip(RARE_NESTINGS)),
    ]
    if "polars" in chain:
        arrays = [values for values in arrays if not re.search(NOT_IN_POLARS, str(values.type))]
    jobs = 2  # a job has at most 50 notes
    for first in range(jobs):
        changed, noted = changes(arrays[first::jobs], chain.split("-"), capsys)
        assert {name: change for name, change in changed.items() if name not in noted} == {}


def test_repeated_column_name_is_noted(capsys):
    assert list(mill.read(pa.table([[1], [2]], ["a", "a"])).map(dict)) == [{"a": 1, "a_1": 2}]
    assert 'the column "a_1" is named "a"' in capsys.readouterr().err


def test_a_type_that_polars_lacks_is_refused(capsys):
    with pytest.raises(mill.JobError, match='column "c0": Polars lacks'):
        changes([Maker().array(ROWS, pa.array([1]), ["run_end"])], ["polars"], capsys)
