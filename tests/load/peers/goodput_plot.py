"""Draws the points.json of goodput.py. Of a server's step sizes, each trace shows the one with the highest goodput.

usage: goodput_plot.py POINTS.json OUT.svg
"""

from __future__ import annotations

import json
import pathlib
import sys
from typing import Any

import matplotlib
from matplotlib.figure import Figure

STYLES = {
    "disaggregated": ("Millrace, disaggregated", "#0072b2"),
    "always-split": ("Millrace, always split", "#009e73"),
    "aggregated": ("Millrace, aggregated", "#56b4e9"),
    "vllm": ("vLLM", "#e69f00"),
}


def goodput(curve: dict[str, Any]) -> float:
    return curve["best"]["rate"] if curve["best"] else 0.0


def goodput_label(curve: dict[str, Any]) -> str:
    if not curve["best"]:
        return f"< {curve['failed']['rate']:.3g}"
    return f"{'' if curve['failed'] else '≥ '}{goodput(curve):.3g}"


def shown(curves: list[dict[str, Any]], trace: str) -> dict[str, dict[str, Any]]:
    """The best step size of each kind. With several rounds, that is the one which went on after the first."""
    ranked = sorted((curve for curve in curves if curve["trace"] == trace), key=lambda curve: curve["rounds"][0])
    best = {curve["server"].rpartition("-")[0]: curve for curve in ranked}
    return {name: best[name] for name in STYLES if name in best}


def bars(axes: Any, title: str, values: dict[str, float], labels: list[str]) -> None:
    names, colours = zip(*(STYLES[name] for name in values))
    axes.bar_label(axes.barh(names, list(values.values()), color=colours), labels, padding=3)
    axes.set_title(title, loc="left", fontsize=10)
    axes.set(xticks=[], xlim=(0, 1.25 * max(values.values()) or 1), ylim=(len(values) - 0.5, -0.5))
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def main(points: str, out: str) -> None:
    results = json.loads(pathlib.Path(points).read_text())
    traces = sorted({curve["trace"] for curve in results["curves"]})
    # Text stays text, and the same points give the same file.
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "goodput"})
    figure = Figure(figsize=(9, 0.5 + 1.5 * len(traces)), layout="constrained")
    slo = results["slo"].replace("ttft", "TTFT").replace("tpot", "TPOT").replace("=", " ≤ ").replace(",", ", ")
    figure.suptitle(f"Goodput: requests/s at which {results['attainment']:.0%} meet {slo}", fontsize=11)
    for trace, (left, right) in zip(traces, figure.subplots(len(traces), 2, sharey="row", squeeze=False)):
        curves = shown(results["curves"], trace)
        rates = {name: goodput(curve) for name, curve in curves.items()}
        bars(left, f"{trace.capitalize()} trace: goodput", rates, [goodput_label(curve) for curve in curves.values()])
        stalls = {name: curve["points"][0]["stall_ms"] for name, curve in curves.items()}
        rate = next(iter(curves.values()))["points"][0]["rate"]
        labels = [f"{stall:.0f} ms" for stall in stalls.values()]
        bars(right, f"Longest stall of a stream at {rate:g} requests/s", stalls, labels)
    figure.savefig(out, metadata={"Date": None})


if __name__ == "__main__":
    main(*sys.argv[1:])
