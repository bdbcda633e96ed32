"""Draws the chart for the README: a grid of small bar charts, each with one bar for each tool."""

import statistics
from typing import NamedTuple

import matplotlib
from matplotlib.figure import Figure
from report import describe_runs, failure_of, format_number, select, values
from tools import TOOLS

COLORS = {"millrace": "#0969da", "ray": "#8c959f", "dask": "#8c959f"}
TEXT, MUTED = "#1f2328", "#59636e"
COLUMNS = 3
STYLE = {"font.size": 10, "text.color": TEXT, "svg.hashsalt": "millrace"}  # the salt makes the file repeatable


class Panel(NamedTuple):
    title: str
    unit: str
    metric: str
    filters: dict
    more_is_better: bool = False


def choose_panels(results):
    """Returns the panels that have results. They are fixed in advance, whichever tool wins them."""
    sizes = {record["workers"] for record in select(results["records"], part="throughput")} or {1}
    max_workers = max(sizes)
    compute_workers = max((size for size in sizes if size <= results["cores"]), default=min(sizes))

    def throughput(title, task, workers):
        return Panel(title, "items/s", "items_per_second", {"case": task, "workers": workers}, True)

    panels = [
        throughput(f"Compute 1 ms, {compute_workers} workers", "1ms", compute_workers),
        throughput(f"Sleep 20 ms, {max_workers} workers", "20ms", max_workers),
        Panel("A job of one item", "ms", "milliseconds", {"case": "latency", "mode": "default"}),
        Panel("A worker is killed", "job's seconds", "seconds", {"case": "kill"}),
        Panel("A worker is frozen", "job's seconds", "seconds", {"case": "freeze"}),
        Panel("The scheduler is killed", "job's seconds", "seconds", {"case": "scheduler"}),
        Panel("Work repeated after a kill", "calls", "repeated", {"case": "kill"}),
        Panel("Starting a cluster", "seconds", "seconds", {"case": "start"}),
        Panel("An idle worker's memory", "MB", "megabytes", {"case": "memory"}),
    ]
    return [panel for panel in panels if select(results["records"], **panel.filters)]


def best_mode(records, panel):
    """Returns the records of the mode with the best median, or all records if no run finished."""
    modes = [select(records, mode=mode) for mode in dict.fromkeys(record.get("mode") for record in records)]
    finished = [runs for runs in modes if values(runs, panel.metric)]
    best = max if panel.more_is_better else min
    return best(finished, key=lambda runs: statistics.median(values(runs, panel.metric)), default=records)


def draw_panel(axes, panel, records):
    runs = {tool: best_mode(select(records, tool=tool, **panel.filters), panel) for tool in TOOLS}
    largest = max((value for tool in TOOLS for value in values(runs[tool], panel.metric)), default=0) or 1
    for row, tool in enumerate(TOOLS):
        if finished := values(runs[tool], panel.metric):
            median = statistics.median(finished)
            axes.barh(row, median, height=0.68, color=COLORS[tool])
            axes.hlines(row, min(finished), max(finished), color=TEXT, linewidth=1)
            label = format_number(median)
            if len(finished) < len(runs[tool]):
                label += f" ({len(finished)}/{len(runs[tool])})"
            axes.text(max(finished) + 0.04 * largest, row, label, va="center")
        else:
            label = failure_of(runs[tool][0]) if runs[tool] else "not measured"
            axes.text(0.03 * largest, row, label, va="center", color=MUTED, style="italic", size=9)

    direction = "more" if panel.more_is_better else "less"
    axes.set_title(panel.title, loc="left", x=-0.42, pad=17, size=10.5, weight="bold")
    axes.text(-0.42, 1.05, f"{panel.unit}, {direction} is better", transform=axes.transAxes, color=MUTED, size=9)
    axes.set(xlim=(0, 1.42 * largest), ylim=(len(TOOLS) - 0.5, -0.5), xticks=[])
    axes.set_yticks(range(len(TOOLS)), [tool.name for tool in TOOLS.values()], color=TEXT)
    axes.tick_params(length=0)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.spines["left"].set_color(MUTED)


def draw(results, path):
    """Writes the chart, unless no panel has results. Reports whether it did."""
    if not (panels := choose_panels(results)):
        return False
    rows = -(-len(panels) // COLUMNS)
    height = 1.5 * rows + 0.8  # inches, like the other lengths
    note = (
        f"Median and range of {describe_runs(results)}. Each cluster and its client shared {results['cores']} "
        "cores of one machine.\nFor throughput, Ray and Dask use batches or a task per item, whichever is faster.\n"
        "For faults, they use a task per item. These tasks sleep for 20 ms, and all timeouts are the defaults."
    )
    with matplotlib.rc_context(STYLE):
        # The background is opaque, so that the chart is also legible on a dark page.
        figure = Figure(figsize=(8.33, height), facecolor="white")
        for index, panel in enumerate(panels):
            row, column = divmod(index, COLUMNS)
            box = 0.105 + 0.325 * column, 1 - 1.5 * (row + 0.95) / height, 0.205, 0.8 / height
            draw_panel(figure.add_axes(box), panel, results["records"])
        figure.text(0.019, 0.13 / height, note, color=MUTED, size=9, linespacing=1.4)
        figure.savefig(path, dpi=96, metadata={"Date": None})
    return True
