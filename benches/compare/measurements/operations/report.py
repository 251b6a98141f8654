"""The printed tables of `operations`, and the keys of its stored numbers."""

import statistics
from typing import NamedTuple, Optional

from ... import pages
from .table import Row, Scenario

# {system: {key: [value]}}, as for the other measurements.
Results = dict[str, dict[str, list[float]]]
METRICS = {"cpu": "CPU µs", "wall": "wall ms", "syncs": "fsyncs", "memory": "peak MB"}


def title(name: str, size: int, unit: str) -> str:
    """Returns the name of a row at one size. Its stored keys are `TITLE-METRIC`."""
    return f"{name}, {size:,} {unit.removesuffix('s') if size == 1 else unit}"


class Figures(NamedTuple):
    """The results of one row."""

    results: Results
    scenario: Scenario
    row: Row

    def of(self, system: str, metric: str) -> list[Optional[float]]:
        """Returns the median at each size, or None where the system has none."""
        keys = [f"{title(self.row.name, size, self.scenario.unit)}-{metric}" for size in self.scenario.sizes]
        values = self.results.get(system, {})
        return [statistics.median(values[key]) if key in values else None for key in keys]

    def ratios(self, system: str, metric: str) -> list[Optional[float]]:
        return [divide(ours, theirs) for ours, theirs in zip(self.of("raftkv", metric), self.of(system, metric))]

    def growth(self, system: str, metric: str) -> Optional[float]:
        usual, large = self.of(system, metric)
        return divide(large, usual)


def divide(dividend: Optional[float], divisor: Optional[float]) -> Optional[float]:
    return dividend / divisor if dividend is not None and divisor else None


def cell(values: list[Optional[float]], is_count: bool = False) -> str:
    texts = ["-" if value is None else f"{value:,.0f}" if is_count else pages.number(value) for value in values]
    return " / ".join(texts) if set(texts) != {"-"} else ""


def scenario_table(results: Results, scenario: Scenario) -> str:
    """Returns a line for each row, and one more for a row whose wall time counts."""
    others = [system for system in ("previous", scenario.peer) if system in results]
    systems = ["raftkv", *others]
    head = [f"{cell(list(scenario.sizes), is_count=True)} {scenario.unit}", "operations"]
    head += [f"{METRICS['cpu']}, {system}" for system in systems] + [f"÷ {system}" for system in others]
    head += [f"growth, {system}" for system in systems]
    head += [f"{METRICS[metric]}, {system}" for metric in ("syncs", "memory") for system in systems]
    lines = []
    for row in scenario.rows:
        figures = Figures(results, scenario, row)
        totals = [cell(figures.of(system, metric), is_count=True) for metric in ("syncs", "memory") for system in systems]
        operations = cell(figures.of("raftkv", "operations"), is_count=True)
        lines.append([row.name, operations, *comparison(figures, "cpu", others), *totals])
        if "wall" in row.ranked:
            lines.append([f"{row.name}: {METRICS['wall']}", "", *comparison(figures, "wall", others), *[""] * len(totals)])
    return str(pages.table(head, lines))


def comparison(figures: Figures, metric: str, others: list[str]) -> list[str]:
    cells = [cell(figures.of(system, metric)) for system in ("raftkv", *others)]
    cells += [cell(figures.ratios(system, metric)) for system in others]
    return cells + [cell([figures.growth(system, metric)]) for system in ("raftkv", *others)]


class Rank(NamedTuple):
    """A metric of a row, at the size where its ratio to the peer is higher."""

    ratio: float
    title: str
    metric: str
    peer: str
    figures: Figures


def ranks(results: Results, scenarios: list[Scenario]) -> list[Rank]:
    """Returns the ranked metrics of all rows that have a peer, worst first."""
    found = []
    for figures in (Figures(results, scenario, row) for scenario in scenarios for row in scenario.rows):
        scenario, row = figures.scenario, figures.row
        for metric in row.ranked:
            ratios = zip(figures.ratios(scenario.peer, metric), scenario.sizes)
            if known := [(ratio, size) for ratio, size in ratios if ratio is not None]:
                ratio, size = max(known)
                found.append(Rank(ratio, title(row.name, size, scenario.unit), metric, scenario.peer, figures))
    return sorted(found, key=lambda rank: -rank.ratio)


def ranking(results: Results, scenarios: list[Scenario]) -> str:
    lines = []
    for ratio, heading, metric, peer, figures in ranks(results, scenarios):
        systems = [cell(figures.of(system, metric), is_count=metric == "syncs") for system in ("raftkv", peer)]
        lines.append([heading, METRICS[metric], cell([ratio]), *systems, cell([figures.growth("raftkv", metric)])])
    return str(pages.table(["worst first", "metric", "÷ peer", "raftkv, both sizes", "peer", "growth"], lines))
