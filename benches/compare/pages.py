"""Writes results to docs/performance/ as markdown tables and SVG plots."""

import math
import statistics
from html import escape
from pathlib import Path

PAGES = Path("docs/performance")
COLORS = {"raftkv": "#c2410c", "previous": "#fdba74", "etcd": "#1d4ed8", "etcd-json": "#7aa2f7", "echo": "#6b7280"}


def number(value):
    """Formats a number with three significant digits, or without decimals from 1000."""
    if value == 0 or abs(value) >= 1000:
        return f"{value:,.0f}"
    return f"{value:.{max(0, 2 - math.floor(math.log10(abs(value))))}f}"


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
    mine, other = (float(number(statistics.median(values)).replace(",", "")) for values in (ours, theirs))
    pairs = ratios(ours, theirs)
    extent = f" ({number(min(pairs))}–{number(max(pairs))})" if len(pairs) > 1 else ""
    return number(mine / other) + extent if other else ""


def table(head, rows):
    lines = ["| " + " | ".join(head) + " |", "|:--|" + "--:|" * (len(head) - 1)]
    return "\n".join(lines + ["| " + " | ".join(row) + " |" for row in rows]) + "\n"


def compare(metrics, results, baseline=None):
    """Returns a table of metrics by system, with the ratios of raftkv to each other system.

    `metrics` is [(title, key, unit)]. `results` is {system: {key: [value]}}, with one value per
    pair."""
    others = [system for system in results if system != "raftkv"]
    head = ["", *results, *(f"raftkv ÷ {other}" + (" (baseline)" if other == baseline else "") for other in others)]
    rows = []
    for title, key, unit in metrics:
        row = [f"{title}, {unit}" if unit else title]
        row += [spread(values[key]) if values.get(key) else "" for values in results.values()]
        for other in others:
            ours, theirs = results["raftkv"].get(key), results[other].get(key)
            row.append(ratio(ours, theirs) if ours and theirs else "")
        rows.append(row)
    return table(head, rows)


def write_page(name, text):
    """Replaces the whole page of a measurement. method.md describes it under the same name."""
    title = f"# Results of `scripts/bench {name}`"
    note = f"The script generates this page. The [method](method.md#{name}) page describes the measurement."
    (PAGES / f"{name}.md").write_text(f"{title}\n\n{note}\n\n{text.strip()}\n")


def bars(name, title, groups):
    """Draws a bar chart of {group: {system: [values]}}. A bar is the median, and the line on it the
    range."""
    width, height, left, margin, top, bottom = 640, 300, 70, 36, 40, 40
    high = max((max(values) for systems in groups.values() for values in systems.values()), default=1) or 1
    step = 10 ** math.floor(math.log10(high))
    high = next(step * factor for factor in (1, 2, 3, 5, 10) if step * factor >= high)
    y = lambda value: top + (height - top - bottom) * (1 - value / high)
    out = [frame(width, height, title)]
    for quarter in range(5):
        value = high * quarter / 4
        out.append(f'<path d="M{left} {y(value):.1f}H{width - margin}" stroke="#ddd"/>')
        out.append(f'<text x="{left - 6}" y="{y(value) + 4:.1f}" text-anchor="end">{number(value)}</text>')
    group_width = (width - left - margin) / len(groups)
    for position, (group, systems) in enumerate(groups.items()):
        start = left + position * group_width
        bar = group_width * 0.8 / len(systems)
        for index, (system, values) in enumerate(systems.items()):
            x, median = start + group_width * 0.1 + index * bar, statistics.median(values)
            color = COLORS[system]
            size = f'width="{bar * 0.9:.1f}" height="{y(0) - y(median):.1f}" fill="{color}"'
            out.append(f'<rect x="{x:.1f}" y="{y(median):.1f}" {size}><title>{system} {spread(values)}</title></rect>')
            line = f"M{x + bar * 0.45:.1f} {y(min(values)):.1f}V{y(max(values)):.1f}"
            out.append(f'<path d="{line}" stroke="#000"/>')
        out.append(label(start + group_width / 2, height - 16, group))
    out.append(legend(list(next(iter(groups.values()))), width))
    save(name, out)


def curves(name, title, systems):
    """Draws latency by percentile from {system: [(percentile, microseconds)]}. Each nine (90%, 99%,
    99.9%) has the same width."""
    width, height, left, margin, top, bottom = 640, 300, 70, 36, 40, 40
    nines = lambda percentile: -math.log10(1 - percentile / 100)
    points = [point for curve in systems.values() for point in curve]
    right = math.ceil(max((nines(point[0]) for point in points), default=2))
    low = math.floor(math.log10(max(0.1, min(point[1] for point in points))))
    high = max(low + 1, math.ceil(math.log10(max(point[1] for point in points))))
    x = lambda percentile: left + nines(percentile) / right * (width - left - margin)
    y = lambda micros: top + (height - top - bottom) * (1 - (math.log10(max(0.1, micros)) - low) / (high - low))
    out = [frame(width, height, title)]
    for exponent in range(low, high + 1):
        line_y = y(10.0**exponent)
        out.append(f'<path d="M{left} {line_y:.1f}H{width - margin}" stroke="#ddd"/>')
        out.append(f'<text x="{left - 6}" y="{line_y + 4:.1f}" text-anchor="end">{number(10.0**exponent / 1000)} ms</text>')
    for nine in range(right + 1):
        percentile = 100 - 10.0 ** (2 - nine)
        out.append(label(x(percentile), height - 16, f"{percentile:.{max(0, nine - 2)}f} %"))
    for system, curve in systems.items():
        line = " ".join(f"{x(percentile):.1f},{y(micros):.1f}" for percentile, micros in curve)
        out.append(f'<polyline fill="none" stroke="{COLORS[system]}" stroke-width="1.5" points="{line}"/>')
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
    PAGES.mkdir(parents=True, exist_ok=True)
    (PAGES / name).write_text("\n".join(lines) + "\n</svg>\n")
