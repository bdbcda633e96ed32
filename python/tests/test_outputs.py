"""Values that exist to be written to."""

import io
import multiprocessing
import warnings

import numpy as np
import pytest

import millrace as mill
from millrace._write_buffers import is_write_buffer


@pytest.fixture
def mapped(tmp_path):
    return np.memmap(tmp_path / "m.dat", "i8", "w+", shape=2)


def test_is_write_buffer_accepts_only_shared_memory_and_empty_buffers(mapped):
    shared = np.frombuffer(multiprocessing.RawArray("d", 2))
    assert all(map(is_write_buffer, [mapped, np.asarray(mapped)[1:], shared, io.StringIO()]))
    reopened = [np.memmap(mapped.filename, "i8", mode) for mode in "rc"]
    assert not any(
        map(is_write_buffer, [*reopened, mapped.copy(), mapped + 1, np.zeros(2)[1:], io.BytesIO(b"a")])
    )


def test_lost_writes_get_a_warning(mapped):
    def fill(i, out=None):
        (mapped if out is None else out)[i] = 7

    with pytest.warns(UserWarning, match=r"`args\[0\]` .* writes to it are lost"):
        mill.map(max, [0], args=[mapped]).close()
    with pytest.warns(UserWarning, match="`mapped` of fill .* writes to it are lost"):
        mill.map(fill, [0]).close()
    with pytest.warns(UserWarning, match="an item .* writes to it are lost") as caught:
        mill.map(len, [(0, mapped[:1]), (1, mapped[1:])]).close()
    assert len(caught) == 1
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        mill.map(len, [mapped.copy()]).close()
