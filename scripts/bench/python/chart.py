"""Draws the README's chart from the tables in docs/performance.md. Run it after you change those tables.

pip install matplotlib==3.11.2
python scripts/bench/python/chart.py [FILE]    an SVG or PNG file (default: docs/pictures/comparison.svg)
"""

import re
import sys
from pathlib import Path
from typing import NamedTuple

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

DOCS = Path(__file__).resolve().parents[3] / "docs"
OURS, OTHERS, TEXT, MUTED = "#0969da", "#8c959f", "#1f2328", "#59636e"
COLUMNS = 3
NOTE = """\
Medians and known ranges. Each system shared two cores with its client. Compare bars only within a panel.
For throughput, Ray and Dask use batches. “Millrace, Go”, River and asynq run Go, and all others Python.
In the last two rows, each tool is tuned for quick recovery, and runs its sleeping items one at a time."""


class Cell(NamedTuple):
    """The place of a figure in docs/performance.md."""

    table: str  # words from the table's header, or from the paragraph above it
    row: str  # the beginning of the row
    column: str


class Panel(NamedTuple):
    title: str
    unit: str
    cells_by_label: dict[str, Cell]
    more_is_better: bool = False


def compare_tools(table: str, row: str, suffix: str = "") -> dict[str, Cell]:
    others = {tool: Cell(table, row, tool + suffix) for tool in ("Ray", "Dask")}
    return {"Millrace": Cell(table, row, "Millrace")} | others


def throughput_panel(title: str, row: str) -> Panel:
    return Panel(title, "items/s", compare_tools("Items per second", row, ", batches"), more_is_better=True)


def overhead_cells(row: str) -> dict[str, Cell]:
    return compare_tools("The overhead of a cluster", row)


def queue_cell(system: str) -> Cell:
    return Cell("jobs a second", system, "jobs a second")


def call_cells(row: str, other: str) -> dict[str, Cell]:
    return {"Millrace": Cell("| calls |", row, "calls"), other: Cell("| calls |", row, "reference")}


def fault_panel(title: str, fault: str) -> Panel:
    return Panel(title, "job's seconds", compare_tools("with a fault after", f"{fault} | tuned"))


# The panels are fixed in advance, whichever tool wins them.
PANELS = [
    throughput_panel("Compute 1 ms, 2 workers", "1 ms, computing | 2"),
    throughput_panel("Sleep 20 ms, 8 workers", "20 ms, sleeping | 8"),
    Panel("A long job's first result", "ms", overhead_cells("the first of")),
    Panel(
        "A job of one item",
        "ms",
        {"Millrace, Go": overhead_cells("the same with a Go function")["Millrace"]}
        | overhead_cells("a job of one item"),
    ),
    Panel("Starting a cluster", "seconds", overhead_cells("starting the cluster, seconds")),
    Panel("An idle worker's memory", "MB", overhead_cells("an idle worker")),
    Panel(
        "Many small jobs",
        "jobs/s",
        {"Millrace, Go": queue_cell("Millrace"), "River": queue_cell("River"), "asynq": queue_cell("asynq")},
        more_is_better=True,
    ),
    Panel(
        "Many calls", "calls/s", call_cells("calls a second to a Python", "Ray Serve"), more_is_better=True
    ),
    Panel("A lone call", "ms", call_cells("median latency of a lone", "Ray task")),
    fault_panel("No fault", "undisturbed"),
    fault_panel("A worker is added", "a worker is added"),
    fault_panel("A worker is killed", "a worker is killed"),
    fault_panel("A worker is frozen", "a worker is frozen"),
    fault_panel("The scheduler is killed", "the scheduler is killed and restarted"),
    Panel(
        "Work repeated after a kill", "calls", compare_tools("were repeated", "a worker is killed | tuned")
    ),
]


def read_cell(page: str, cell: Cell) -> str:
    for caption, header, rows in re.findall(r"(?m)^(.*)\n\n(\|.*)\n((?:\|.*\n)+)", page):
        columns = [name.strip() for name in header.split("|")]
        if cell.table not in caption + header or cell.column not in columns:
            continue
        for row in rows.splitlines():
            if row.startswith(f"| {cell.row}"):
                return str(row.split("|")[columns.index(cell.column)].strip())
    sys.exit(f"docs/performance.md has no {cell}; update PANELS")


def parse_figures(text: str) -> list[float]:
    """Returns a cell's median, followed by any range. A run that did not finish has no figures."""
    numbers = re.findall(r"\d[\d,.]*", text) if text[0].isdigit() else []
    return [float(number.replace(",", "")) for number in numbers]


def draw_panel(axes: Axes, panel: Panel, page: str) -> None:
    texts = {label: read_cell(page, cell) for label, cell in panel.cells_by_label.items()}
    largest = max(figure for text in texts.values() for figure in parse_figures(text))
    for row, (label, text) in enumerate(texts.items()):
        if figures := parse_figures(text):
            axes.barh(row, figures[0], height=0.68, color=OURS if label.startswith("Millrace") else OTHERS)
            axes.hlines(row, min(figures), max(figures), color=TEXT, linewidth=1)
            axes.text(max(figures) + 0.04 * largest, row, text.split()[0], va="center")
        else:
            axes.text(0.03 * largest, row, text, va="center", color=MUTED, style="italic", size=9)

    direction = "more" if panel.more_is_better else "less"
    axes.set_title(panel.title, loc="left", x=-0.42, pad=17, size=10.5, weight="bold")
    subtitle = f"{panel.unit}, {direction} is better"
    axes.text(-0.42, 1.05, subtitle, transform=axes.transAxes, color=MUTED, size=9)
    axes.set(xlim=(0, 1.42 * largest), ylim=(max(len(texts), 3) - 0.5, -0.5), xticks=[])
    axes.set_yticks(range(len(texts)), list(texts), color=TEXT)
    axes.tick_params(length=0, labelsize=9)
    axes.spines[["top", "right", "bottom"]].set_visible(False)
    axes.spines["left"].set_color(MUTED)


def draw(page: str, path: Path) -> None:
    rows = -(-len(PANELS) // COLUMNS)
    height = 1.5 * rows + 0.8  # inches, like the other lengths
    # The salt makes the file repeatable.
    with matplotlib.rc_context({"font.size": 10, "text.color": TEXT, "svg.hashsalt": "millrace"}):
        # The background is opaque, so that the chart is also legible on a dark page.
        figure = Figure(figsize=(8.33, height), facecolor="white")
        for index, panel in enumerate(PANELS):
            row, column = divmod(index, COLUMNS)
            box = 0.105 + 0.325 * column, 1 - 1.5 * (row + 0.95) / height, 0.205, 0.8 / height
            draw_panel(figure.add_axes(box), panel, page)
        figure.text(0.019, 0.13 / height, NOTE, color=MUTED, size=9, linespacing=1.4)
        figure.savefig(path, dpi=96, metadata={"Date": None})


if __name__ == "__main__":
    output = Path(sys.argv[1]) if sys.argv[1:] else DOCS / "pictures/comparison.svg"
    draw((DOCS / "performance.md").read_text(), output)
