"""Writes Avro files with fastavro, or compares a Parquet file with what fastavro reads."""

import datetime as dt
import decimal
import struct
import sys
import uuid

import fastavro
import pyarrow.parquet as pq


def record(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": n, "type": t} for n, t in fields.items()]}


def logical(base, name, **more):
    return {"type": base, "logicalType": name, **more}


ID = uuid.UUID(int=2**127 + 5)
AT = dt.datetime(1969, 12, 31, 23, 59, 59, 999000)
UTC = AT.replace(tzinfo=dt.timezone.utc)
# Each column has its type, and its values in two records.
COLUMNS = {
    "flag": ("boolean", True, False),
    "small": ("int", -(2**31), 2**31 - 1),
    "big": (["null", "long"], 2**63 - 1, None),
    "single": ("float", struct.unpack("f", struct.pack("f", 0.1))[0], float("-inf")),
    "real": ("double", 5e-324, float("nan")),
    "text": ("string", 'NaN "é"\n\0\\x41', ""),
    "raw": ("bytes", bytes(range(256)) + b"\\x41", b""),
    "hash": ({"type": "fixed", "name": "hash", "size": 2}, b"\xff\0", b"ab"),
    "suit": ({"type": "enum", "name": "suit", "symbols": ["A", "B"]}, "B", "A"),
    "price": (logical("bytes", "decimal", precision=38, scale=2), decimal.Decimal("9" * 36 + ".99"), decimal.Decimal("-0.10")),
    "id": (logical("string", "uuid"), ID, ID),
    "day": (logical("int", "date"), dt.date.min, dt.date.max),
    "clock": (logical("long", "time-micros"), dt.time.max, dt.time.min),
    "zoned": (logical("long", "timestamp-millis"), UTC, UTC),
    "wall": (logical("long", "local-timestamp-micros"), AT, AT),
    "items": ({"type": "array", "items": ["null", "bytes"]}, [b"\xfe", None], []),
    "pairs": ({"type": "map", "values": "long"}, {"a": 1, "A": 2, "": 3}, {}),
    "part": (["null", record("part", n="int", id=logical("string", "uuid"))], {"n": 1, "id": ID}, None),
    "either": (["null", "long", "string"], 7, "seven"),
}


def write(path, schema, records, codec="null"):
    with open(path, "wb") as file:
        fastavro.writer(file, schema, records, codec=codec, sync_interval=1)


if len(sys.argv) == 1:
    schema = record("all", **{name: c[0] for name, c in COLUMNS.items()})
    for codec in "null", "deflate", "bzip2", "xz":
        write(f"all-{codec}.avro", schema, [{name: c[i] for name, c in COLUMNS.items()} for i in (1, 2)], codec)
    write("v1.avro", record("v", n="int", s=record("s", a="int")), [{"n": 1, "s": {"a": 1}}])
    write("v2.avro", record("v", more="string", n="long", s=record("s", a="int", b="string")), [{"more": "x", "n": 2**40, "s": {"a": 2, "b": "y"}}])
    write("v3.avro", record("v", n="int"), [])
    span = {"type": "fixed", "name": "span", "size": 12, "logicalType": "duration"}
    node = record("node", span=span, next=["null", "node"])
    write("rare.avro", node, [{"span": struct.pack("<3I", 1, 2, 3004), "next": {"span": bytes(12), "next": None}}])
else:
    want = []
    for path in sys.argv[2:]:
        with open(path, "rb") as file:
            want += fastavro.reader(file)
    for got, expected in zip(pq.read_table(sys.argv[1]).to_pylist(), want, strict=True):
        got["pairs"], got["either"] = dict(got["pairs"]), got["either"]["long"] or got["either"]["string"]
        for name, value in expected.items():
            assert got[name] == value or value != value and got[name] != got[name], (name, got[name], value)
