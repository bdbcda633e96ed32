"""Time queries in one Spark session. job_spark.go writes the request to stdin, and reads the report."""

import json
import sys
import time

from pyspark.sql import SparkSession


def main():
    """Run all queries in each round, so that the first round warms the JVM for the others."""
    request = json.load(sys.stdin)
    began = time.monotonic()
    spark = (
        SparkSession.builder.master("local[2]")
        .config("spark.sql.shuffle.partitions", 4)  # the default of 200 is much slower on two cores
        .config("spark.driver.memory", "4g")
        .config("spark.driver.host", "127.0.0.1")
        .config("spark.local.dir", request["folder"])
        .config("spark.ui.enabled", "false")
        .config("spark.ui.showConsoleProgress", "false")
        .getOrCreate()
    )
    for name, pattern in request["tables"].items():
        spark.read.parquet(pattern).createOrReplaceTempView(name)
    startup_seconds = time.monotonic() - began

    results = [{"nanos": []} for _ in request["queries"]]
    for _ in range(request["rounds"]):
        for query, result in zip(request["queries"], results):
            began = time.monotonic_ns()
            rows = spark.sql(query).collect()
            result["nanos"].append(time.monotonic_ns() - began)
            result["answer"] = "\n".join(",".join("" if v is None else str(v) for v in row) for row in rows)

    json.dump({"version": spark.version, "start": startup_seconds, "results": results}, sys.stdout)
    spark.stop()


main()
