"""Writes and reads messages with Confluent's client: client.py BROKER REGISTRY COMMAND ARGUMENTS."""

import datetime
import decimal
import json
import pathlib
import subprocess
import sys
import tempfile
import uuid

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

broker, registry = sys.argv[1], SchemaRegistryClient({"url": sys.argv[2]})
producer = Producer({"bootstrap.servers": broker})
AT = datetime.datetime(2026, 1, 2, 3, 4, 5, 678901, datetime.timezone.utc)


def send(topic, serializer, value, key=None):
    producer.produce(topic, serializer(value, SerializationContext(topic, MessageField.VALUE)), key)


def record(name, **fields):
    return {"type": "record", "name": name, "namespace": "shop", "fields": [{"name": n, "type": t} for n, t in fields.items()]}


def logical(base, name, **more):
    return {"type": base, "logicalType": name, **more}


def reference(name, subject, schema, kind):
    registry.register_schema(subject, Schema(json.dumps(schema), kind))
    return [SchemaReference(name, subject, 1)]


def avro():
    order = record(
        "Order", id="long", note=["null", "string"], raw="bytes", ratio="float", exact="double",
        state={"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]},
        price=logical("bytes", "decimal", precision=38, scale=10), huge=logical("bytes", "decimal", precision=50, scale=2),
        day=logical("int", "date"), clock=logical("int", "time-millis"), at=logical("long", "timestamp-micros"),
        wall=logical("long", "local-timestamp-millis"), ref=logical("string", "uuid"),
        places={"type": "array", "items": "shop.Place"}, counts={"type": "map", "values": "int"},
        either=["null", "int", "string", "shop.Place"], parent=["null", record("Node", n="int", next=["null", "Node"])],
    )  # fmt: skip
    place = reference("shop.Place", "place", record("Place", city="string", code={"type": "fixed", "name": "Code", "size": 2}), "AVRO")
    values = AvroSerializer(registry, Schema(json.dumps(order), "AVRO", place))
    keys, of_key = AvroSerializer(registry, json.dumps(record("Key", id="int"))), SerializationContext("avro", MessageField.KEY)
    first = {
        "id": 2**63 - 1, "note": 'é"\n', "raw": b"\x00\xff\\a", "ratio": 0.1, "exact": 0.1 + 0.2, "state": "PAID",
        "price": decimal.Decimal("-1234567890123456789012345678.0000000001"), "huge": decimal.Decimal("1" * 48 + ".05"),
        "day": datetime.date(1969, 12, 31), "clock": datetime.time(23, 59, 59, 999000), "at": AT,
        "wall": datetime.datetime(1960, 1, 1, 0, 0, 0, 1000), "ref": uuid.UUID(int=255),
        "places": [{"city": "Graz", "code": b"\x01z"}], "counts": {"a": 1, "": -2}, "either": "text", "parent": {"n": 1, "next": {"n": 2, "next": None}},
    }  # fmt: skip
    second = first | {"id": -(2**63), "note": None, "raw": b"", "ratio": float("nan"), "exact": float("-inf"), "price": decimal.Decimal("-0.05")}
    send("avro", values, first, keys({"id": 7}, of_key))
    send("avro", values, second | {"places": [], "counts": {}, "either": 5, "parent": None}, b"plain")


def protobuf():
    from confluent_kafka.schema_registry.protobuf import ProtobufSerializer

    with tempfile.TemporaryDirectory() as folder:
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", f"--python_out={folder}", "order.proto", "place.proto"]
        subprocess.run(protoc, cwd=pathlib.Path(__file__).parent, check=True)
        sys.path.append(folder)
        order = __import__("order_pb2").Events.Order
    first = order(id=2**64 - 1, note="", raw=b"\xff", ratio=0.1, state=1, names={2: "b", -1: "a"}, at=AT, coins=0, parent=order(id=1))
    first.places.add(city="Graz", floor=-3)
    first.took.FromNanoseconds(-1_000_000_001)
    first.maybe.value = 0
    first.extra.update({"k": [1, None]})
    values = ProtobufSerializer(order, registry)
    send("protobuf", values, first)
    send("protobuf", values, order(state=9))


def json_schema():
    from confluent_kafka.schema_registry.json_schema import JSONSerializer

    place = reference("place.json", "json-place", {"type": "object", "properties": {"city": {"type": "string"}}}, "JSON")
    properties = {
        "id": {"type": "integer"}, "zip": {"type": ["string", "null"]}, "price": {"oneOf": [{"type": "null"}, {"type": "number"}]},
        "at": {"type": "string", "format": "date-time"}, "places": {"type": "array", "items": {"$ref": "place.json"}},
        "counts": {"$ref": "#/definitions/counts"}, "any": {},
    }  # fmt: skip
    counts = {"type": "object", "additionalProperties": {"type": "integer"}}
    order = {"title": "Order", "type": "object", "properties": properties, "definitions": {"counts": counts}}
    values = JSONSerializer(Schema(json.dumps(order), "JSON", place), registry)
    send("json", values, {"id": 1, "zip": "007", "price": 2, "at": AT.isoformat(), "places": [{"city": "Graz"}], "counts": {"a": 1}, "any": [1]})
    send("json", values, {"id": 2})


def formats():
    avro()
    protobuf()
    json_schema()


def orders(topic):
    """Sends orders for each line of standard input: a version of their schema, and a range of IDs."""
    second = record("Order", id="long", coupon=["null", "string"])
    second["fields"][1]["default"] = None
    versions = {1: AvroSerializer(registry, json.dumps(record("Order", id="int"))), 2: AvroSerializer(registry, json.dumps(second))}
    for line in sys.stdin:
        version, first, end = map(int, line.split())
        for n in range(first, end):
            send(topic, versions[version], {"id": n, "coupon": f"c{n}"})
        producer.flush()
        print("sent", flush=True)


def read(topic, count):
    consumer = Consumer({"bootstrap.servers": broker, "group.id": "reader", "enable.auto.commit": False, "fetch.wait.max.ms": 50})
    consumer.assign([TopicPartition(topic, 0, 0)])
    values = AvroDeserializer(registry)
    for message in consumer.consume(int(count), 60):
        print(message.key(), values(message.value(), SerializationContext(topic, MessageField.VALUE)))
    consumer.close()


{"formats": formats, "orders": orders, "read": read}[sys.argv[3]](*sys.argv[4:])
sys.exit(producer.flush())
