"""Reads and writes folders as other tools do. Each line of input is a function's name and arguments."""

import json
import sys
from pathlib import Path
from urllib.parse import quote, unquote

import duckdb
import pyarrow as pa

NULL = "__HIVE_DEFAULT_PARTITION__"
SPARK_ESCAPES = "\"#%'*/:=?\\{[]^"
db = duckdb.connect(config={"threads": 1})


def as_text(source):
    result = db.execute(f"SELECT COLUMNS(*)::VARCHAR FROM {source}")
    names = [column[0] for column in result.description]
    return [dict(zip(names, row)) for row in result.fetchall()]


def read(paths, format):
    if format == "arrow":
        return [row for path in paths for row in read_arrow(Path(path))]
    kind = format.split(".")[0]
    options = {
        "csv": ", header=true, delim=',', quote='\"', escape='\"', all_varchar=true, buffer_size=65536",
        "json": ", format='newline_delimited'",
    }.get(kind, "")
    files = ", ".join("'" + path.replace("'", "''") + "'" for path in sorted(paths))
    return as_text(f"read_{kind}([{files}], union_by_name=true{options})")


def read_arrow(path):
    """DuckDB can't open Arrow files, so pyarrow does."""
    data = path.read_bytes()
    reader = pa.ipc.open_file if data.startswith(b"ARROW1") else pa.ipc.open_stream
    db.register("part", reader(data).read_all())
    folders = (part.split("=", 1) for part in path.parent.parts if "=" in part)
    values = {key: None if text == NULL else unquote(text) for key, text in folders}
    return [row | values for row in as_text("part")]


def copy(query, path, format, compression, options=""):
    kind, _, suffix = format.partition(".")
    if kind != "parquet":
        compression = {"gz": "gzip", "zst": "zstd", "": "uncompressed"}[suffix]
    db.execute(f"COPY ({query}) TO '{path}' (FORMAT {kind}, COMPRESSION {compression}{options})")


def copy_partitions(query, folder, name, format, compression, keys, spell):
    """Writes a file for each partition. spell gives the folder's name for a value."""
    db.execute(f"CREATE OR REPLACE TABLE result AS {query}")
    ids = {}
    for row in as_text("result"):
        path = Path(folder, *(f"{key}={NULL if row[key] is None else spell(row[key])}" for key in keys))
        ids.setdefault(path, []).append(row["id"])
    columns = f"* EXCLUDE ({', '.join(keys)})" if keys else "*"
    for path, own in ids.items():
        path.mkdir(parents=True, exist_ok=True)
        copy(f"SELECT {columns} FROM result WHERE id IN ({', '.join(own)})", path / name, format, compression)
    return ids


def write_duckdb(query, folder, name, format, compression, keys):
    if not keys or format.startswith("json"):  # DuckDB can't partition JSON
        copy_partitions(query, folder, name, format, compression, keys, lambda text: quote(text, safe=""))
        return
    copy(query, folder, format, compression, f", PARTITION_BY ({', '.join(keys)})")
    for path in list(Path(folder).rglob("data_0*")):
        path.rename(path.with_name(name))


def write_spark(query, folder, name, format, compression, keys):
    """Uses Spark's names for folders, files, checksums and the success mark."""

    def spell(text):
        return "".join(f"%{ord(c):02X}" if c in SPARK_ESCAPES else c for c in text)

    name = "part-00000-" + name.replace(".parquet", f".c000.{compression.replace('gzip', 'gz')}.parquet")
    for path in copy_partitions(query, folder, name, format, compression, keys, spell):
        (path / f".{name}.crc").write_bytes(b"crc\0")
    Path(folder, "_SUCCESS").touch()


def write_pyarrow(query, folder, name, format, compression, keys):
    import pyarrow.dataset as ds  # this takes a second

    options = ds.ParquetFileFormat().make_write_options(compression=compression)
    ds.write_dataset(
        pa.table(db.sql(query)),
        folder,
        basename_template="{i}-" + name,
        format=format,
        file_options=options if format == "parquet" else None,
        partitioning=keys or None,
        partitioning_flavor="hive" if keys else None,
    )


print("ready", flush=True)
for line in sys.stdin:
    function, *args = json.loads(line)
    try:
        reply = {"rows": globals()[function](*args)}
    except Exception as error:
        reply = {"error": repr(error)}
    print(json.dumps(reply), flush=True)
