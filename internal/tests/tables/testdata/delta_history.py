"""Gives a Delta table a random history, and compares Millrace with deltalake at every version.

Usage: delta_history.py PROGRAM SEED..., in an empty folder.
"""

import os
import random
import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).parents[3] / "engine/connectors/lakehouse/delta/testdata"))

import peer  # noqa: E402
from peer import db, deltalake, literal  # noqa: E402

STEPS = 9


def run(*args):
    return subprocess.run([sys.argv[1], "run", "--quiet", *args], capture_output=True, text=True)


def succeed(*args):
    ended = run(*args)
    assert ended.returncode == 0, (args, ended.stderr)


def texts(query):
    return sorted(db.sql(f"SELECT COLUMNS(*)::VARCHAR FROM ({query})").fetchall(), key=str)


def some_condition():
    """Compares a column with a value that it has, where a bound that is too narrow would skip the file."""
    name, kind, *_ = random.choice(db.sql("DESCRIBE theirs").fetchall())
    value = random.choice(texts(f'SELECT "{name}" FROM theirs') or [[None]])[0]
    if value is None:
        return f'"{name}" IS NULL'
    return f'"{name}" {random.choice(["=", "<=", ">="])} {literal(value)}::{kind}'


def check(seed):
    folder = os.path.abspath(f"table{seed}")
    peer.create(folder, seed)
    for step in range(STEPS):
        if step % 4 == 2:
            mode = random.choice(["--append", "--overwrite-partitions" if peer.PARTITIONINGS[seed % 5] else "--append"])
            succeed(f"SELECT * REPLACE (id + {1000 * step} AS id) FROM input WHERE id < 1000", folder, "-o", folder, mode)
        else:
            peer.change(folder)
    earlier, is_stale = set(), False
    for version in range(deltalake.DeltaTable(folder).version() + 1):
        db.register("theirs", peer.rows_of(folder, version))
        table, result = f"{folder}?version={version}", f"result{seed}-{version}.parquet"
        for condition in ["true", some_condition()]:
            succeed(f"FROM input WHERE {condition}", table, "-o", result, "--overwrite")
            # The limit keeps DuckDB from passing the condition to Arrow, where NaN is not the greatest number.
            got, want = texts(f"FROM '{result}'"), texts(f"FROM (FROM theirs LIMIT 1000000) WHERE {condition}")
            assert got == want, (seed, version, condition, got, want)

        ids = set(texts("SELECT id FROM theirs"))
        increment = ["--incremental", "SELECT id FROM input", table, "-o", f"ids{seed}/", "--output-format", "parquet"]
        if is_stale := is_stale or bool(earlier - ids):
            assert "updated or deleted" in run(*increment).stderr, (seed, version)
            if not ids:  # an overwrite that would only delete is refused, so the next version starts over
                continue
            increment.append("--overwrite")
        succeed(*increment)
        assert not ids or texts(f"FROM 'ids{seed}/*.parquet'") == sorted(ids, key=str), (seed, version)
        earlier, is_stale = ids, False


for seed in sys.argv[2:]:
    check(int(seed))
