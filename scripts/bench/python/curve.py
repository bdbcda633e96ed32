"""Draws the curves of scaling.py as SVG, in colours that show on light and on dark backgrounds."""

WIDTH, HEIGHT = 720, 300
LEFT, RIGHT, TOP, BOTTOM = 50, 480, 40, 255  # the edges of the plot
LEGEND = RIGHT + 30
GREY = "#7d8590"
COLOURS = {"Millrace": "#2f81f7", "Ray": "#d9730d", "Dask": "#2da44e"}
RATES = {
    "running": ("while the workers run", 'stroke-width="2"'),
    "whole": ("a short job with its start", 'stroke-width="1.5" stroke-dasharray="4 4"'),
}


def text(x, y, words, anchor="start", colour=GREY):
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{words}</text>'


def line(places, colour, style):
    points = " ".join(f"{x:.1f},{y:.1f}" for x, y in places)
    return f'<polyline points="{points}" fill="none" stroke="{colour}" {style}/>'


def dot(x, y, colour, hollow):
    fill, radius = ("none", 5) if hollow else (colour, 3)
    return (
        f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{radius}" fill="{fill}" stroke="{colour}" stroke-width="1.5"/>'
    )


def draw(curves, counts, call_seconds):
    """Returns the picture. `curves` has each system's figures by the number of workers."""
    most = counts[-1]
    ideal = most / call_seconds

    def place(workers, rate):
        return LEFT + (RIGHT - LEFT) * workers / most, BOTTOM - (BOTTOM - TOP) * rate / ideal

    parts = [
        text(10, 20, f"Records per second. Each record waits {call_seconds} s in a Python function."),
        text((LEFT + RIGHT) / 2, HEIGHT - 8, "worker processes on one machine", "middle"),
        text(LEGEND, TOP + 82, f"Records/s of {most} workers:"),
    ]
    for quarter in range(5):
        rate = ideal * quarter / 4
        _, y = place(0, rate)
        parts.append(line([(LEFT, y), (RIGHT, y)], GREY, 'stroke-opacity="0.3"'))
        parts.append(text(LEFT - 8, y + 4, f"{rate:g}", "end"))
    for workers in sorted({1, *counts[-5:]}):
        parts.append(text(place(workers, 0)[0], BOTTOM + 18, workers, "middle"))
    for row, (name, points) in reversed(list(enumerate(curves.items()))):  # the first system is on top
        colour = COLOURS[name]
        for rate, (_, style) in RATES.items():
            places = {workers: place(workers, figures[rate]) for workers, figures in points.items()}
            parts.append(line(places.values(), colour, style))
            parts.extend(dot(*places[workers], colour, points[workers]["saturated"]) for workers in points)
        result = "{running:.0f} and {whole:.0f}".format(**points[most]) if most in points else "no result"
        parts.append(text(LEGEND, TOP + 104 + 22 * row, f"{name}: {result}", colour=colour))
    for row, (meaning, style) in enumerate(RATES.values()):
        y = TOP + 22 * row
        parts.append(line([(LEGEND, y), (LEGEND + 22, y)], GREY, style))
        parts.append(text(LEGEND + 30, y + 4, meaning))
    if any(figures["saturated"] for points in curves.values() for figures in points.values()):
        parts.append(dot(LEGEND + 11, BOTTOM - 4, GREY, hollow=True))
        parts.append(text(LEGEND + 30, BOTTOM, "the CPU was saturated"))
    size = f'width="{WIDTH}" height="{HEIGHT}" viewBox="0 0 {WIDTH} {HEIGHT}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="14">'
    return "\n".join([head, *parts, "</svg>\n"])
