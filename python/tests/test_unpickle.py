"""The allow-list for the pickles of a cluster's workers."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import enum
import fractions
import os
import pathlib
import pickle
import uuid
import zoneinfo

import numpy as np
import pytest

from millrace._unpickle import loads

Pair = collections.namedtuple("Pair", "a b")


class Color(enum.Enum):
    RED = 1


@dataclasses.dataclass(frozen=True)
class Point:
    x: int


class Forged:
    def __init__(self, *reduced):
        self.reduced = reduced

    def __reduce__(self):
        return self.reduced


@pytest.mark.parametrize("protocol", [4, 5])
@pytest.mark.parametrize(
    "value",
    [
        [None, {1: (2.5, b"x", {"y"})}],
        [1j, range(3), bytearray(b"x"), collections.Counter("aab"), collections.defaultdict(list, a=[1])],
        [decimal.Decimal("1.50"), fractions.Fraction(1, 3), uuid.UUID(int=7), pathlib.Path("a/b")],
        [datetime.datetime(2020, 1, 2, tzinfo=z) for z in (datetime.timezone.utc, zoneinfo.ZoneInfo("UTC"))],
        [Pair(1, 2), Color.RED, Point(3)],
        [np.arange(6).astype(kind).reshape(2, 3).T for kind in ("f4", ">i2", "?", "U2", "S2", "O", "M8[ms]")],
        [np.arange(24).reshape(2, 3, 4).transpose(1, 2, 0), np.arange(6)[::2], np.empty((0, 3))],
        [np.float32(1.5), np.True_, np.str_(""), np.str_("ab"), np.datetime64("2020-01-02")],
    ],
)
def test_plain_values_and_arrays_pass(value, protocol):
    data = pickle.dumps(value, protocol)
    assert repr(loads(data, trusted=False)) == repr(pickle.loads(data))


EMPTY_ARRAY = np.empty(0).__reduce__()[:2]


@pytest.mark.parametrize(
    "forged",
    [
        Forged(os.system, ("true",)),
        Forged(getattr, (Point, "__init__")),
        Forged(Forged, ()),
        Forged(np.load, ("file",)),
        Forged(np.dtype, ("O,O",)),
        Forged(*EMPTY_ARRAY, (1, (1000,), np.dtype("O"), False, [])),
        b"\x80\x04cuuid\nos.system\n.",
        b"ccollections\nCounter\n(N}Vupdate\nNstb.",  # Counter.update = None
        b"Vgetpid\nK\x00\x86Q)R.",  # shared[0]()
    ],
)
def test_untrusted_pickle_with_code_is_rejected(forged):
    with pytest.raises(pickle.UnpicklingError, match="trust=True"):
        loads(forged if isinstance(forged, bytes) else pickle.dumps(forged), False, [os.getpid])


def test_forged_array_cannot_turn_bytes_into_pointers():
    disguised = Forged(np.dtype, ("O8", False, True), (3, "|", None, None, None, -1, -1, 0))
    for forged in (
        Forged(np.ndarray, ((1,), "O", bytes(8))),
        Forged(*EMPTY_ARRAY, (1, (1,), disguised, False, bytes(8))),
    ):
        with pytest.raises((pickle.UnpicklingError, TypeError)):
            loads(pickle.dumps(forged), trusted=False)


def test_trust_allows_everything():
    assert loads(pickle.dumps(Forged(os.getpid, ())), trusted=True) == os.getpid()


@dataclasses.dataclass
class Workspace:
    path: str

    def __post_init__(self):
        os.mkdir(self.path)


@dataclasses.dataclass
class Folder:
    def __init__(self, path):
        os.mkdir(path)


@pytest.mark.parametrize("cls", [Workspace, Folder])
def test_a_worker_cannot_run_the_callers_constructors(cls, tmp_path):
    with pytest.raises(pickle.UnpicklingError, match="trust=True"):
        loads(pickle.dumps(Forged(cls, (str(tmp_path / "made"),))), trusted=False)
