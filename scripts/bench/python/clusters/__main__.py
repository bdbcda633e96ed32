"""Runs the same Python function on clusters of Millrace, Ray and Dask, and compares them.

Each cluster has a scheduler that runs no tasks, workers with one slot each, and a client, all on this
machine. The tools take turns, and every answer is checked. The benchmark needs root, for a network
namespace and for cgroups. It prints its progress to standard error, and Markdown tables to standard output.

  apt install redis-server
  pip install -r scripts/bench/python/clusters/requirements.txt
  python scripts/bench/python/clusters                     everything
  python scripts/bench/python/clusters faults --tools ray  one part, for one tool
  python scripts/bench/python/clusters --redraw            tables from saved results
"""

import argparse
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from importlib import metadata
from pathlib import Path

import isolation
import report
from cluster import ROOT, Cluster, WrongAnswer
from measurements import CORES, PARTS
from tools import TOOLS

INSTALL = "pip install -r scripts/bench/python/clusters/requirements.txt"
PACKAGES = {"millrace": ["cloudpickle", "grpcio", "nanoarrow"], "ray": ["ray"], "dask": ["dask", "distributed"]}


def parse_flags():
    parser = argparse.ArgumentParser(
        prog="clusters", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help=f"some of {', '.join(PARTS)} (default: all)")
    add("--tools", nargs="+", choices=TOOLS, default=list(TOOLS), help="(default: all)")
    add("--workers", nargs="+", type=int, default=[1, 2, 4, 8], help="for throughput (default: 1 2 4 8)")
    add("--runs", type=int, default=3, help="how often to measure everything (default: 3)")
    add("--size", type=float, default=1, help="a factor for the number of items in each job")
    add("--millrace", type=Path, metavar="BINARY", help="a build of scripts/bench/functions to use")
    add("--output", type=Path, default=ROOT / "bin/clusters.json", help="(default: bin/clusters.json)")
    add("--redraw", action="store_true", help="read the output of an earlier run instead of measuring")
    flags = parser.parse_args()
    if unknown := set(flags.parts) - set(PARTS):
        parser.error(f"there is no part {unknown.pop()}")
    flags.parts = flags.parts or list(PARTS)
    return flags


def package_versions(names):
    try:
        return {name: metadata.version(name) for name in names}
    except metadata.PackageNotFoundError as error:
        sys.exit(f"the package {error.name} is missing; to get it: {INSTALL}")


def find_binary(flags, folder):
    """Returns the Millrace binary: that of --millrace, or a new one."""
    if flags.millrace:
        return flags.millrace.resolve()
    if "millrace" in flags.tools:
        print("building Millrace; --millrace names a binary that is already built", file=sys.stderr)
        subprocess.run(["go", "build", "-o", folder / "binary", "./scripts/bench/functions"], cwd=ROOT, check=True)
    return folder / "binary"


def describe_machine():
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return {"cores": CORES, "processor": models[0] if models else platform.machine()}


def try_measurement(cluster, measure):
    """Returns a measurement's figures, or its failure. After a failure, the next one gets a new cluster."""
    try:
        return measure()
    except Exception as error:
        failure = {"wrong" if isinstance(error, WrongAnswer) else "error": f"{type(error).__name__}: {error}"}
        failure["logs"] = cluster.log_tails()
        cluster.stop()
        return failure


def save(results, path):
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_name(path.name + ".tmp")
    unfinished.write_text(json.dumps(results, indent=1) + "\n")
    unfinished.replace(path)


def measure_all(flags, results, new_cluster):
    """Appends a record to the results for each measurement, and saves them each time."""
    start = time.monotonic()
    for run in range(flags.runs):
        first = run % len(flags.tools)  # each run begins with another tool
        for tool in flags.tools[first:] + flags.tools[:first]:
            cluster = new_cluster(tool)
            for part in flags.parts:
                for row, measure in PARTS[part](cluster, flags):
                    record = {"run": run + 1, "tool": tool, "part": part, **row}
                    record.update(try_measurement(cluster, measure), elapsed=time.monotonic() - start)
                    results["records"].append(record)
                    save(results, flags.output)
                    print(report.progress_line(record, flags.runs), file=sys.stderr, flush=True)
            cluster.stop()


def run_benchmark(flags):
    if os.geteuid():
        sys.exit("the benchmark needs root, because it creates a network namespace and cgroups")
    if flags.output.exists():
        sys.exit(f"{flags.output} has the results of an earlier run; delete it, or choose another --output")
    if "ray" in flags.tools and "faults" in flags.parts and not shutil.which("redis-server"):
        sys.exit("Ray's head needs Redis to survive a fault; to get it: apt install redis-server")
    versions = {"python": platform.python_version()}
    versions |= package_versions([name for tool in flags.tools for name in PACKAGES[tool]])

    isolation.exit_on_signals()
    with ExitStack() as cleanup:
        # Millrace's store must be on a disk, whereas /tmp is often in memory.
        folder = Path(tempfile.mkdtemp(prefix="bench-", dir="/var/tmp"))
        cleanup.callback(shutil.rmtree, folder)
        binary = find_binary(flags, folder)
        if "millrace" in flags.tools:
            versions["millrace"] = subprocess.check_output([binary, "version"], text=True).strip()

        isolation.isolate_network()
        cgroup = isolation.own_cgroup().create_child(f"millrace-{folder.name}")
        cleanup.callback(cgroup.remove)
        results = {"date": time.strftime("%Y-%m-%d"), **describe_machine(), "versions": versions, "records": []}
        measure_all(flags, results, lambda tool: Cluster(tool, binary, folder / "c", cgroup))


def main():
    flags = parse_flags()
    if not flags.redraw:
        run_benchmark(flags)
    results = json.loads(flags.output.read_text())
    print(report.markdown(results), flush=True)

    if wrong := [record for record in results["records"] if "wrong" in record]:
        sys.exit(f"WRONG ANSWERS in {len(wrong)} measurements; see {flags.output}")
    if failed := [record for record in results["records"] if "error" in record]:
        sys.exit(f"{len(failed)} measurements failed; their logs are in {flags.output}")


if __name__ == "__main__":
    main()
