"""The values that functions and the caller get."""

import subprocess
import sys

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import millrace as mill

ID = 2**53 + 1
TABLE = pa.table(
    {
        "id": [ID, None],
        "x": [np.nan, None],
        "ids": [[ID, None], []],
        "s": ["é", None],
        "kind": pa.array(["b", None]).dictionary_encode(),
        "image": pa.FixedShapeTensorArray.from_numpy_ndarray(np.arange(12, dtype="f4").reshape(2, 2, 3)),
    }
)


@pytest.mark.parametrize("form", ["numpy", "pandas"])
def test_function_and_caller_get_the_same_batch(form):
    def check(batch):
        image, null = batch["image"][1], np.ma.masked if form == "numpy" else pd.NA
        assert int(batch["id"][0]) == ID and batch["id"][1] is null
        assert np.isnan(batch["x"][0]) and batch["x"][1] is null
        assert batch["ids"][0].tolist() == [ID, None]
        assert (batch["s"][0], batch["kind"][0]) == ("é", "b")
        assert (image.dtype, image.tolist()) == ("f4", [[6, 7, 8], [9, 10, 11]]) and image.flags.writeable
        return batch

    [batch] = mill.read(TABLE, batches=1).map_batches(check, format=form).batches(2, format=form)
    check(batch)


@pytest.mark.parametrize("form", ["arrow", "polars"])
def test_batches_in_table_formats_have_the_requested_size(form):
    batches = mill.sql("FROM range(5000)").batches(3000, format=form)
    assert [list(batch["range"].to_numpy()) for batch in batches] == [[*range(3000)], [*range(3000, 5000)]]


def test_out_of_range_date_in_batch_is_a_bad_record():
    data = mill.sql("SELECT unnest([DATE '2026-01-01', DATE '12026-01-01']) AS day")
    assert data.map_batches(lambda b: b, format="pandas", batch_size=2, max_bad=1).count() == 1
    with pytest.raises(ValueError, match="years 1 to 9999"):
        list(data)


@pytest.mark.parametrize(
    ("missing", "check"),
    [
        ("numpy", "list(data.map(lambda r: {'v': r['v'] * 2})) == [{'v': [[1, None]] * 2}]"),
        ("pyarrow", "data.map_batches(lambda b: b).to_pandas()['s'].tolist() == ['é']"),
    ],
)
def test_package_is_optional(missing, check, tmp_path, monkeypatch):
    (tmp_path / f"{missing}.py").write_text("raise ModuleNotFoundError")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    query = "SELECT [[1, NULL]]::BIGINT[2][1] AS v, 'é' AS s"
    code = f"import millrace; data = millrace.sql({query!r}); assert {check}"
    subprocess.run([sys.executable, "-c", code], check=True)
