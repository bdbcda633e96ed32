"""Habits from other packages work, or their errors show the way."""

import pytest

import millrace as mill


@pytest.mark.parametrize(
    ("habit", "error", "advice"),
    [
        (lambda: mill.col, AttributeError, "is SQL"),
        (lambda: mill.sql("SELECT 1").zip, AttributeError, "join on a key"),
        (lambda: mill.sql("SELECT 1").other, AttributeError, "'other'$"),
        (lambda: mill.readStream, AttributeError, "follow=True"),
        (lambda: mill.range(1).writeStream, AttributeError, "use write"),
        (lambda: mill.range(1).foreachBatch, AttributeError, "use for_each_batch"),
        (lambda: mill.range(1).stateful_map, AttributeError, "map_with_state"),
        (lambda: mill.range(1).tumbling_window, AttributeError, "time_bucket"),
        (lambda: mill.range(1).group_by("id").applyInPandasWithState, AttributeError, "map_with_state"),
        (lambda: mill.range(1).group_by("id").apply, AttributeError, "map_with_state"),
        (lambda: list(mill.range(1).map(abs, stateful=True)), mill.JobError, "map_with_state"),
        (lambda: mill.range(1).join(mill.range(1), "id", suffix="_r"), TypeError, "x_1"),
        (lambda: mill.map(max, [1], [2]), TypeError, "zip"),
        (lambda: list(mill.map(abs, [1], max_workers=2)), mill.JobError, "max_workers: concurrency=N"),
        (lambda: list(mill.map(abs, [1], max_retries=2)), mill.JobError, "did you mean retries"),
        (lambda: list(mill.map(round, [1], ndigits=2)), mill.JobError, "kwargs={'ndigits'"),
    ],
)
def test_names_from_other_systems_raise_errors_with_advice(habit, error, advice):
    with pytest.raises(error, match=advice):
        habit()


def test_count_does_not_use_the_store(tmp_path):
    numbers = mill.sql("FROM range(5)", store=tmp_path / "store")
    assert numbers.map(lambda record: record if record["range"] % 2 else None).count() == 2
    assert not (tmp_path / "store").exists()


def test_remedy_is_shown_as_keyword_argument(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text("day,n\n01/02/2026,1\n01/03/2026,N/A\n01/04/2026,-\n")
    assert [record["day"] for record in mill.read(path)] == ["01/02/2026", "01/03/2026", "01/04/2026"]

    query = "SELECT max(month(day)) AS month FROM input"
    with pytest.raises(mill.JobError, match="add csv_date_format='%m/%d/%Y'"):
        list(mill.read(path).sql(query))
    assert list(mill.read(path, csv_date_format="%m/%d/%Y").sql(query)) == [{"month": 1}]

    query = "SELECT max(n) AS n FROM input"
    with pytest.raises(mill.JobError, match=r"add csv_null=\['N/A', '-'\]"):
        list(mill.read(path).sql(query))
    assert list(mill.read(path, csv_null=["N/A", "-"]).sql(query)) == [{"n": 1}]
