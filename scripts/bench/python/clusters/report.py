"""Summarizes saved results as Markdown tables. Each cell is the median and the range of its runs."""

import statistics

from measurements import (
    FAULT_AFTER,
    FAULT_TASK_SECONDS,
    FAULTS,
    FIRST_RESULT_TASKS,
    MAX_SEPARATE_TASKS,
    RESTART_SECONDS,
    TASKS,
)
from tools import TOOLS

MODES = {"default": "", "items": ", a task per item", "batches": ", batches"}
PROGRESS_UNITS = {
    "seconds": "s",
    "cpu_seconds": "s of CPU",
    "items_per_second": "items/s",
    "milliseconds": "ms",
    "megabytes": "MB",
    "repeated": "repeated",
}


def select(records, **filters):
    return [record for record in records if all(record.get(key) == filters[key] for key in filters)]


def values(records, metric):
    """Returns a metric from each run that finished."""
    return [record[metric] for record in records if not failure_of(record)]


def failure_of(record):
    """Says why a run has no figures, or returns an empty string."""
    if "wrong" in record:
        return "WRONG ANSWER"
    if "error" in record:
        return "could not be measured"
    return f"did not finish {record['unfinished']}" if "unfinished" in record else ""


def format_number(value):
    """Rounds to three digits, or to a whole number."""
    if isinstance(value, int) or value >= 99.95:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 9.995 else f"{value:.2f}"


def format_task(name):
    seconds, computes = TASKS[name]
    length = f"{seconds:g} s" if seconds >= 1 else f"{1000 * seconds:g} ms"
    return f"{length}, {'computing' if computes else 'sleeping'}"


def cell(records, metric):
    """Returns the median and the range of the finished runs, followed by what happened to the others."""
    parts = []
    if finished := values(records, metric):
        low, high = format_number(min(finished)), format_number(max(finished))
        median = format_number(statistics.median(finished))
        parts.append(low if low == high else f"{median} ({low} to {high})")
    failures = [failure for failure in map(failure_of, records) if failure]
    for failure in dict.fromkeys(failures):
        count = failures.count(failure)
        parts.append(failure if count == len(records) else f"{count} of {len(records)}: {failure}")
    return "; ".join(parts) or "-"


def table(header, rows):
    lines = [f"| {' | '.join(row)} |" for row in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


def tools_in(records):
    return [tool for tool in TOOLS if select(records, tool=tool)]


def throughput_section(records):
    columns = [(tool, mode) for tool in TOOLS for mode in MODES if select(records, tool=tool, mode=mode)]
    header = ["task", "workers", *(TOOLS[tool].name + MODES[mode] for tool, mode in columns)]
    sizes = sorted({record["workers"] for record in records})

    def table_of(metric):
        rows = [
            [format_task(task), str(size), *(cell(select(row, tool=t, mode=m), metric) for t, m in columns)]
            for task in TASKS
            for size in sizes
            if (row := select(records, case=task, workers=size))
        ]
        return table(header, rows)

    yield "Items per second, from submission to the last result (more is better):"
    yield table_of("items_per_second")
    yield "CPU seconds of all processes, including the client, per 1,000 items (less is better):"
    yield table_of("cpu_seconds_per_1000")
    if batches := {record["case"]: record["batch_size"] for record in select(records, mode="batches")}:
        described = " or ".join(f"{size} items ({format_task(task)})" for task, size in batches.items())
        yield (
            f"A batch of Ray or Dask contains {described}, and their jobs with a task per item have at most "
            f"{MAX_SEPARATE_TASKS:,} items. Millrace sizes its batches by itself."
        )


def faults_section(records):
    tools, count = tools_in(records), records[0]["count"]

    def table_of(metric):
        rows = [
            [label, mode, *(cell(select(records, case=fault, mode=mode, tool=tool), metric) for tool in tools)]
            for fault, label in FAULTS.items()
            for mode in ("default", "tuned")
        ]
        return table(["fault", "settings", *(TOOLS[tool].name for tool in tools)], rows)

    yield (
        f"Seconds for {count:,} sleeping tasks of {1000 * FAULT_TASK_SECONDS:g} ms on {records[0]['workers']} "
        f"workers, with a fault after {FAULT_AFTER * count:,.0f} tasks. Ray and Dask run a task per item, and a "
        f"killed scheduler is restarted after {RESTART_SECONDS} s:"
    )
    yield table_of("seconds")
    yield "Calls that were repeated in these jobs:"
    yield table_of("repeated")
    yield "A frozen worker never resumes, so with default settings that row mostly measures a timeout:"
    yield "\n".join(f"- {TOOLS[tool].name}: {TOOLS[tool].default_timeout}." for tool in tools)
    yield "The tuned settings are:"
    yield "\n".join(f"- {TOOLS[tool].name}: {TOOLS[tool].tuning}." for tool in tools)


def overhead_section(records):
    tools = tools_in(records)
    rows = [
        [label, *(cell(select(records, tool=tool, **filters), metric) for tool in tools)]
        for label, metric, filters in [
            ("starting the cluster, seconds", "seconds", {"case": "start"}),
            ("starting the cluster, CPU seconds", "cpu_seconds", {"case": "start"}),
            ("an idle worker with Python loaded, MB of PSS", "megabytes", {"case": "memory"}),
            ("a job of one item, ms", "milliseconds", {"case": "latency", "mode": "default"}),
            ("the same with `keep_warm`, ms", "milliseconds", {"case": "latency", "mode": "keep_warm"}),
            ("the same with a Go function, over gRPC, ms", "milliseconds", {"case": "latency", "mode": "go"}),
            (f"the first of {FIRST_RESULT_TASKS:,} results, ms", "milliseconds", {"case": "first_result"}),
        ]
    ]
    yield f"The overhead of a cluster with {records[0]['workers']} workers:"
    yield table(["", *(TOOLS[tool].name for tool in tools)], rows)
    yield "One Ray node, like one Millrace worker, normally serves many cores."


def describe_runs(results):
    runs = max(record["run"] for record in results["records"])
    return f"{runs} runs" if runs > 1 else "1 run"


def markdown(results):
    versions = results["versions"]
    software = [versions["millrace"].splitlines()[0]] if "millrace" in versions else []
    software += [f"{name.title()} {versions[name]}" for name in ("ray", "dask", "python") if name in versions]
    paragraphs = [
        f"Measured on {results['date']} with {', '.join(software)}. The scheduler, all workers and the client "
        f"shared {results['cores']} cores ({results['processor']}), and each worker had one slot. "
        f"Figures are the median and the range of {describe_runs(results)}."
    ]
    sections = {"throughput": throughput_section, "faults": faults_section, "overhead": overhead_section}
    for part, section in sections.items():
        if records := select(results["records"], part=part):
            paragraphs += section(records)
    return "\n\n".join(paragraphs)


def progress_line(record, runs):
    minutes, seconds = divmod(int(record["elapsed"]), 60)
    row = f"{record['tool']:8} {record['part']} {record['case']} {record.get('mode', '')}"
    if failure := failure_of(record):
        outcome = f"{failure} {record.get('wrong') or record.get('error') or ''}"
    else:
        metrics = [(record[key], unit) for key, unit in PROGRESS_UNITS.items() if key in record]
        outcome = ", ".join(f"{format_number(value)} {unit}" for value, unit in metrics)
    return f"{minutes:2}:{seconds:02} run {record['run']}/{runs} {row:36} workers={record['workers']}  {outcome}"
