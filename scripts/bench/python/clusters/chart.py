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

    def fault(title, case):
        return Panel(title, "job's seconds", "seconds", {"case": case, "mode": "tuned"})

    panels = [
        throughput(f"Compute 1 ms, {compute_workers} workers", "1ms", compute_workers),
        throughput(f"Sleep 20 ms, {max_workers} workers", "20ms", max_workers),
        Panel("A long job's first result", "ms", "milliseconds", {"case": "first_result"}),
        Panel("A job of one item", "ms", "milliseconds", {"case": "latency", "mode": "default"}),
        Panel("Starting a cluster", "seconds", "seconds", {"case": "start"}),
        Panel("An idle worker's memory", "MB", "megabytes", {"case": "memory"}),
        fault("No fault", "none"),
        fault("A worker is added", "add"),
        fault("A worker is killed", "kill"),
        fault("A worker is frozen", "freeze"),
        fault("The scheduler is killed", "scheduler"),
        Panel("Work repeated after a kill", "calls", "repeated", {"case": "kill", "mode": "tuned"}),
    ]
    return [panel for panel in panels if select(results["records"], **panel.filters)]


def best_mode(records, panel):
    """Returns the records of the mode with the best median, or all records if no run finished."""
    modes = [select(records, mode=mode) for mode in dict.fromkeys(record.get("mode") for record in records)]
    finished = [runs for runs in modes if values(runs, panel.metric)]
    best = max if panel.more_is_better else min
    return best(finished, key=lambda runs: statistics.median(values(runs, panel.metric)), default=records)


def choose_bars(panel, records):
    """Returns the label, the tool and the records of each bar."""
    bars = [
        (TOOLS[tool].name, tool, best_mode(select(records, tool=tool, **panel.filters), panel)) for tool in TOOLS
    ]
    if go_runs := select(records, case=panel.filters["case"], mode="go"):
        bars.insert(1, ("Millrace, Go", "millrace", go_runs))
    return bars


def draw_panel(axes, panel, records):
    bars = choose_bars(panel, records)
    largest = max((value for _, _, runs in bars for value in values(runs, panel.metric)), default=0) or 1
    for row, (_, tool, runs) in enumerate(bars):
        if finished := values(runs, panel.metric):
            median = statistics.median(finished)
            axes.barh(row, median, height=0.68, color=COLORS[tool])
            axes.hlines(row, min(finished), max(finished), color=TEXT, linewidth=1)
            label = format_number(median)
            if len(finished) < len(runs):
                label += f" ({len(finished)}/{len(runs)})"
            axes.text(max(finished) + 0.04 * largest, row, label, va="center")
        else:
            label = failure_of(runs[0]) if runs else "not measured"
            axes.text(0.03 * largest, row, label, va="center", color=MUTED, style="italic", size=9)

    direction = "more" if panel.more_is_better else "less"
    axes.set_title(panel.title, loc="left", x=-0.42, pad=17, size=10.5, weight="bold")
    axes.text(-0.42, 1.05, f"{panel.unit}, {direction} is better", transform=axes.transAxes, color=MUTED, size=9)
    axes.set(xlim=(0, 1.42 * largest), ylim=(len(bars) - 0.5, -0.5), xticks=[])
    axes.set_yticks(range(len(bars)), [label for label, _, _ in bars], color=TEXT)
    axes.tick_params(length=0, labelsize=9)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.spines["left"].set_color(MUTED)


def draw(results, path):
    """Writes the chart, unless no panel has results. Reports whether it did."""
    if not (panels := choose_panels(results)):
        return False
    rows = -(-len(panels) // COLUMNS)
    height = 1.5 * rows + 1  # inches, like the other lengths
    note = (
        f"Median and range of {describe_runs(results)}. Each cluster and its client shared {results['cores']} "
        "cores of one machine.\nFor throughput, Ray and Dask use batches or a task per item, whichever is faster.\n"
        "“Millrace, Go” calls a Go function through gRPC stubs. All other bars run the same Python function.\n"
        "In the last two rows, each tool is tuned for quick recovery, and runs its sleeping items one at a time."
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
