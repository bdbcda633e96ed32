"""Parameters reach every query and function of an action, also if it needs several jobs."""

import os

import pytest

import millrace as mill


def with_day(record):
    return {"id": record["id"], "day": os.environ["DAY"]}


def test_parameters_reach_queries_and_functions_as_strings():
    assert list(mill.sql("SELECT $day AS d", param={"day": "it's"})) == [{"d": "it's"}]
    assert list(mill.map(lambda _: os.environ["N"], [0], param={"N": 5})) == ["5"]


def test_parameters_of_steps_are_merged():
    first = mill.sql("SELECT $a AS a", param={"a": 1})
    assert list(first.sql("SELECT a, $b AS b FROM input", param={"b": 2})) == [{"a": "1", "b": "2"}]
    with pytest.raises(ValueError, match="'a' has two values"):
        first.sql("SELECT $a FROM input", param={"a": 2})


def test_missing_and_unused_parameters():
    with pytest.raises(mill.JobError, match=r'\$day has no value: add param=\{"day": ...\}'):
        list(mill.sql("SELECT $day", param={"day": None}))
    with pytest.raises(mill.JobError, match="is not used"):
        list(mill.sql("SELECT 1", param={"day": "mon"}))


def test_table_uses_own_parameters_or_inherits_them():
    monday, tuesday = (mill.sql("SELECT $day AS d", param={"day": day}) for day in ("mon", "tue"))
    assert sorted(row["d"] for row in monday.union(tuesday)) == ["mon", "tue"]
    tables = {"t": mill.sql("SELECT $a AS a")}
    assert list(mill.sql("SELECT a, $b AS b FROM t", tables, param={"a": 1, "b": 2})) == [
        {"a": "1", "b": "2"}
    ]


@pytest.mark.costly
def test_shared_step_rejects_conflicting_parameter_values():
    shared = mill.range(1).map(with_day)
    monday, tuesday = (shared.sql("FROM input", param={"DAY": day}) for day in ("mon", "tue"))
    assert list(monday.union(monday)) == [{"id": 0, "day": "mon"}] * 2
    with pytest.raises(ValueError, match="'DAY' has two values"):
        list(monday.union(tuesday))
