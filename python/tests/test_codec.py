"""The lines of `map`'s items and the pickles of its results, without a job."""

from __future__ import annotations

import binascii
import collections
import copyreg
import dataclasses
import datetime
import enum
import gc
import pickle
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from millrace import _codec, _unpickle
from millrace._map import ItemWriter

Pair = collections.namedtuple("Pair", "a b")


class Color(enum.Enum):
    RED = 1


@dataclasses.dataclass
class Node:
    value: object


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    x: int


def read_only(array):
    array.setflags(write=False)
    return array


def arrays():
    """Returns arrays of several layouts, each with several contents."""
    made = []
    for start in (0, 1, 2):
        numbers = np.arange(6) * start
        made += [numbers.astype(kind) for kind in ("f8", "i8", ">i8", "u1", "?", "c8", "U1", "O", "M8[s]")]
        made += [numbers.reshape(2, 3), numbers.reshape(2, 3).T, numbers[::2], numbers[:0], np.array(start)]
        made += [numbers[1:2].astype("u1"), read_only(numbers.copy()), np.full(20_000, start + 0.5)]
        made += [numbers.astype(np.dtype("i8", metadata={"n": start})), np.ma.array(numbers)]
    return made


def test_item_lines_are_those_of_release_0_1():
    @dataclasses.dataclass
    class Item:
        n: int

    items = [{"a": 1}, {"a": Item(1)}, {"a": 1}, Item(2), [{"b", "a"}], Item(2)]
    writer = ItemWriter()
    assert list(map(writer.line, items)) == [
        "gAWVCgAAAAAAAAB9lIwBYZRLAXMu",
        "gAWVIQAAAAAAAAB9lIwBYZSMBEl0ZW2USwCGlFEpgZR9lIwBbpRLAXNicy4=",
        "gAWVCgAAAAAAAAB9lIwBYZRLAXMu",
        "gAWVGgAAAAAAAACMBEl0ZW2USwCGlFEpgZR9lIwBbpRLAnNiLg==",
        "gAWVJgAAAAAAAABdlIwIYnVpbHRpbnOUjANzZXSUk5RdlCiMAWGUjAFilGWGlFFhLg==",
        "gAWVGgAAAAAAAACMBEl0ZW2USwCGlFEpgZR9lIwBbpRLAnNiLg==",
    ]


def test_an_array_has_its_own_pickle_after_others_of_its_layout():
    writer = ItemWriter()
    for array in arrays():
        assert binascii.a2b_base64(writer.line(array)) == pickle.dumps(array, 5)


def test_a_type_that_is_registered_late_gets_its_reducer(monkeypatch):
    codec = _codec.Codec()
    codec.dumps(Node(1))
    monkeypatch.setitem(copyreg.dispatch_table, Node, lambda _: (int, ()))
    assert pickle.loads(codec.dumps(Node(1))) == 0


def test_a_codec_does_not_keep_every_class():
    codec, classes = _codec.Codec(), weakref.WeakSet()
    for _ in range(2 * _codec.MAX_CACHED_TYPES):
        classes.add(kind := type("Made", (), {}))
        codec.encode(kind())
    gc.collect()
    assert len(classes) <= 1.5 * _codec.MAX_CACHED_TYPES


def test_threads_share_a_codec():
    codec, reader = _codec.Codec(), _unpickle.Reader(False, ())
    values = [Node([Frozen(n)] * 50) for n in range(2000)]
    with ThreadPoolExecutor(8) as threads:
        assert list(map(reader.loads, threads.map(codec.encode, values))) == values


@pytest.mark.parametrize("trusted", [False, True])
def test_results_keep_their_values(trusted):
    codec, reader = _codec.Codec([Node]), _unpickle.Reader(trusted, [Node])
    for value in [
        Node(Pair(Frozen(1), Color.RED)),
        Pair(datetime.date(2026, 1, 2), np.ones(2)),
        Node,
        [Pair],
    ]:
        assert repr(reader.loads(codec.encode(value))) == repr(value)
    for array in arrays():
        if trusted or type(array) is np.ndarray:
            got, want = reader.loads(codec.encode(array)), pickle.loads(pickle.dumps(array, 5))
            assert (repr(got), got.dtype, got.flags.writeable) == (
                repr(want),
                want.dtype,
                want.flags.writeable,
            )

    cycle, array = Node(None), np.ones(2)
    cycle.value = [cycle, array, array]
    got = reader.loads(codec.encode(cycle))
    assert got.value[0] is got and got.value[1] is got.value[2]


def test_untrusted_records_and_arrays_need_no_slow_unpickler(monkeypatch):
    codec, reader = _codec.Codec([Node]), _unpickle.Reader(False, [Node])
    value = {"a": Node(Pair(Frozen(1), np.arange(3.0)))}
    reader.loads(codec.encode(value))  # checks the classes
    monkeypatch.delattr(_unpickle, "_AllowListUnpickler")
    assert repr(reader.loads(codec.encode(value))) == repr(value)


@dataclasses.dataclass
class Checked:
    def __post_init__(self):
        pass


def constructor(label):
    return pickle.SHORT_BINBYTES + bytes([len(label)]) + label + pickle.BINPERSID


def opcodes(value):
    return pickle.dumps(value, 3)[2:-1]


NEW_ARRAY = constructor(_codec.ARRAY_LABEL) + opcodes(("<f8", (1,), bytes(8))) + pickle.REDUCE


@pytest.mark.parametrize(
    "forged",
    [
        *(constructor(pickle.dumps(kind)) for kind in (Checked, Color, collections.Counter, eval, Node(1))),
        constructor(pickle.dumps(Node)) + opcodes((None, {"__call__": 1})) + pickle.BUILD,
        constructor(_codec.ARRAY_LABEL) + opcodes(("O8", (1,), bytes(8))) + pickle.REDUCE,
        constructor(_codec.ARRAY_LABEL) + opcodes(("O,O", (1,), bytes(16))) + pickle.REDUCE,
        NEW_ARRAY + opcodes((1, (1,), "O", False, bytes(8))) + pickle.BUILD,
        NEW_ARRAY + opcodes((1, (1,), np.dtype("f8"), False, bytes(8))) + pickle.BUILD,
    ],
)
def test_a_constructor_is_no_way_around_the_allow_list(forged):
    with pytest.raises(
        (pickle.UnpicklingError, ValueError, TypeError), match=r"trust=True|OBJECT|__setstate__"
    ):
        _unpickle.loads(forged + pickle.STOP, trusted=False)
