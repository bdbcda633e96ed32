"""Values that exist to be written to."""

import io
import multiprocessing

import numpy as np
import pytest

import millrace as mill
from millrace._write_buffers import is_shared_array


@pytest.fixture
def mapped(tmp_path):
    return np.memmap(tmp_path / "m.dat", "i8", "w+", shape=2)


def test_is_shared_array_accepts_only_shared_memory(mapped):
    shared = np.frombuffer(multiprocessing.RawArray("d", 2))
    assert all(map(is_shared_array, [mapped, np.asarray(mapped)[1:], shared]))
    private = np.memmap(mapped.filename, "i8", "c")
    assert not any(map(is_shared_array, [private, mapped.copy(), mapped + 1, np.zeros(2)[1:]]))


@pytest.mark.costly
def test_write_to_copied_memmap_raises(tmp_path):
    out = np.memmap(tmp_path / "out.bin", "int64", "w+", shape=4)

    def f(i):
        out[i] = i + 1

    def fill(part, to=None):
        (part if to is None else to)[0] = 7

    for call in (
        lambda: mill.map(f, range(4), quiet=True),
        lambda: mill.map(fill, [0], args=[out]),
        lambda: mill.map(fill, [out[::2]]),
    ):
        with pytest.raises(mill.JobError, match="destination is read-only"):
            list(call())


@pytest.mark.filterwarnings("error::UserWarning")
def test_copied_memmap_can_be_read(mapped):
    mapped[:] = [3, 4]

    def doubled(part):
        own = part.copy()
        own *= 2
        return int(own[0] + mapped[1])

    assert list(mill.map(doubled, [mapped[:1], mapped[1:]])) == [10, 12]


def test_empty_buffer_gets_a_warning():
    with pytest.warns(UserWarning, match=r"`args\[0\]` .* writes to it are lost"):
        mill.map(max, [0], args=[io.StringIO()]).close()
