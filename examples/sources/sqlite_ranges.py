"""A recipe of docs/guides/sources.md."""
import contextlib, sqlite3
import millrace as mill

def query(sql):
    with contextlib.closing(sqlite3.connect("file:shop.db?mode=ro", uri=True)) as db:
        cursor = db.cursor()
        cursor.execute(sql)
        yield from cursor

def read_range(ids, columns):
    for row in query(f"SELECT {', '.join(columns)} FROM orders WHERE id BETWEEN {ids[0]} AND {ids[1]}"):
        yield dict(zip(columns, row, strict=True))

[(low, high)] = query("SELECT coalesce(min(id), 0), coalesce(max(id), 0) FROM orders")
ranges = [(first, first + 99_999) for first in range(low, high + 1, 100_000)]
orders = mill.read_splits(ranges, read_range, columns="id BIGINT, customer VARCHAR, total DOUBLE")
