"""Draws the `conversations` section for the top of the performance page."""

import re
from pathlib import Path
from statistics import median
from typing import Final

from scripts.bench.results import Report

ROW_NAME: Final = re.compile(r"Conversation of (\d+) turns: a turn, (\w+) saver")
TEXT_COLOR: Final = "#777"
"""Legible on light and on dark pages."""


def draw(report: Report, file: Path) -> None:
    """Write an SVG file with a turn's latency by length, for warm and for cold savers."""
    from matplotlib import figure, rc_context  # Only the benchmark's environment has it.

    colors = ("text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color")
    settings = {"svg.fonttype": "none", "svg.hashsalt": "chart"} | dict.fromkeys(colors, TEXT_COLOR)
    with rc_context(settings):
        chart = figure.Figure(figsize=(8, 3.8), layout="constrained")
        warm, cold = chart.subplots(1, 2, sharey=True)
        for saver, axes in (("warm", warm), ("cold", cold)):
            matches = [(ROW_NAME.fullmatch(row.name), row) for row in report.rows]
            rows = {int(match[1]): row for match, row in matches if match and match[2] == saver}
            for column in report.rows[0].samples:
                axes.plot(
                    list(rows),
                    [median(row.samples[column]) for row in rows.values()],
                    "o-",
                    color="#d97706" if column in report.rows[0].peers else "#0d9488",
                    label=column,
                )
            axes.set(title=f"{saver.capitalize()} saver", xlabel="Turns", xticks=list(rows))
            axes.spines[["top", "right"]].set_visible(False)
        warm.set(ylabel="Time per turn, ms (lower is better)", ylim=0)
        lines, columns = warm.get_legend_handles_labels()
        chart.legend(lines, columns, loc="outside lower center", ncols=3, frameon=False)
        chart.savefig(file, transparent=True, metadata={"Date": None})
