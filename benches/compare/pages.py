"""Formats results as markdown tables and SVG plots."""

import math
import statistics
import textwrap
from html import escape
from pathlib import Path

PAGES = Path("docs/performance")
PLOTS = Path("target/bench/plots")
COLORS = {"raftkv": "#c2410c", "previous": "#fdba74", "etcd": "#1d4ed8"}


def number(value, digits=3):
    """Formats a number with as many decimals as it needs for `digits` significant digits."""
    if value == 0 or abs(value) >= 1000:
        return f"{value:,.0f}"
    return f"{value:.{max(0, digits - 1 - math.floor(math.log10(abs(value))))}f}"


def as_printed(value):
    """Rounds as `number` does, so that a reader can check a ratio against the figures beside it."""
    return float(number(value).replace(",", ""))


def spread(values):
    """Formats the median, and the range if there are several values."""
    median = number(statistics.median(values))
    return median if len(values) == 1 else f"{median} ({number(min(values))}–{number(max(values))})"


def ratios(ours, theirs):
    """Divides pair by pair. The two values of a pair are measured back to back, so other load on
    the machine affects both."""
    return [mine / other for mine, other in zip(ours, theirs) if other]


def ratio(ours, theirs):
    """Formats the quotient of the two medians as they are printed, and the range of the pairs."""
    mine, other = (as_printed(statistics.median(values)) for values in (ours, theirs))
    pairs = ratios(ours, theirs)
    extent = f" ({number(min(pairs))}–{number(max(pairs))})" if len(pairs) > 1 else ""
    return number(mine / other) + extent if other else ""


def table(head, rows):
    lines = ["| " + " | ".join(head) + " |", "|:--|" + "--:|" * (len(head) - 1)]
    return "\n".join(lines + ["| " + " | ".join(row) + " |" for row in rows]) + "\n"


def compare(metrics, results, load=None):
    """Returns a table of metrics by system, with the ratios of raftkv to each other system.

    `metrics` is [(title, key, unit)]. `results` is {system: {key: [value]}}, with one value per
    pair. With `load`, its keys are `LOAD-KEY`."""
    others = [system for system in results if system != "raftkv"]
    head = ["", *results, *(f"raftkv ÷ {other}" for other in others)]
    rows = []
    for title, key, unit in metrics:
        key = key if load is None else f"{load}-{key}"
        row = [f"{title}, {unit}" if unit else title]
        row += [spread(values[key]) if values.get(key) else "" for values in results.values()]
        for other in others:
            ours, theirs = results["raftkv"].get(key), results[other].get(key)
            row.append(ratio(ours, theirs) if ours and theirs else "")
        rows.append(row)
    return table(head, rows)


def wrap(text):
    """Wraps all lines except those of tables."""
    wrapper = textwrap.TextWrapper(100, break_long_words=False, break_on_hyphens=False)
    return "".join((line if line.startswith("|") else wrapper.fill(line)) + "\n" for line in text.splitlines())


def write_page(name, text):
    """Replaces the whole page of a measurement. method.md describes it under the same name."""
    title = f"# Results of `scripts/bench {name}`"
    note = f"The script generates this page. The [method](method.md#{name}) page describes the measurement."
    (PAGES / f"{name}.md").write_text(wrap(f"{title}\n\n{note}\n\n{text.strip()}"))


def latency_chart(name, title, systems):
    """Draws {system: [(rate, p50, p99)]}, with latencies in milliseconds. Both axes are logarithmic."""
    width, height, left, margin, top, bottom = 640, 360, 70, 36, 46, 50
    points = [point for curve in systems.values() for point in curve]
    rates = sorted({rate for rate, _, _ in points})
    doublings = max(1, math.log2(rates[-1] / rates[0]))
    low = math.floor(math.log10(min(p50 for _, p50, _ in points)))
    high = math.floor(math.log10(max(p99 for _, _, p99 in points))) + 1

    def x(rate):
        return left + math.log2(rate / rates[0]) / doublings * (width - left - margin)

    def y(millis):
        return top + (height - top - bottom) * (high - math.log10(millis)) / (high - low)

    out = [frame(width, height, title)]
    for exponent in range(low, high + 1):
        millis = 10.0**exponent
        out.append(f'<path d="M{left} {y(millis):.1f}H{width - margin}" stroke="#ddd"/>')
        out.append(f'<text x="{left - 6}" y="{y(millis) + 4:.1f}" text-anchor="end">{millis:,g} ms</text>')
    for rate in rates:
        out.append(f'<path d="M{x(rate):.1f} {top}V{height - bottom}" stroke="#eee"/>')
        out.append(label(x(rate), height - bottom + 16, f"{rate / 1000:g}"))
    out.append(label(width / 2, height - 12, "Offered load, thousands of writes per second"))
    for system, curve in systems.items():
        for column, dashes in ((1, "5 4"), (2, "none")):
            line = " ".join(f"{x(point[0]):.1f},{y(point[column]):.1f}" for point in curve)
            stroke = f'stroke="{COLORS[system]}" stroke-width="2" stroke-dasharray="{dashes}"'
            out.append(f'<polyline fill="none" {stroke} points="{line}"/>')
    out.append(legend(list(systems), width))
    save(name, out)


def frame(width, height, title):
    """Returns the start of an SVG document. `save` adds its end."""
    box = f'viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12"'
    white = f'<rect width="{width}" height="{height}" fill="#fff"/>'
    return f'<svg xmlns="http://www.w3.org/2000/svg" {box}>\n{white}\n<text x="10" y="18">{escape(title)}</text>'


def label(x, y, text):
    return f'<text x="{x:.1f}" y="{y}" text-anchor="middle">{escape(text)}</text>'


def legend(systems, width):
    out = []
    for position, system in enumerate(systems):
        x = width - 100 * (len(systems) - position)
        out.append(f'<rect x="{x}" y="24" width="10" height="10" fill="{COLORS[system]}"/>')
        out.append(f'<text x="{x + 14}" y="33">{system}</text>')
    return "\n".join(out)


def save(name, lines):
    PLOTS.mkdir(parents=True, exist_ok=True)
    (PLOTS / name).write_text("\n".join(lines) + "\n</svg>\n")
