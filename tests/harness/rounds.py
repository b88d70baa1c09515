"""The command line, rounds and tables that the benchmarks share."""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path
from typing import Callable, Mapping, Sequence, TypeVar

Subject = TypeVar("Subject")


def argument_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--bin", type=Path, required=True, help="folder of the programs")
    return parser


def in_turns(
    measure: Callable[[Subject], float], subjects: Mapping[str, Subject], rounds: int
) -> dict[str, list[float]]:
    """Measures each subject once a round. Every other round runs backwards, so that a drift favours none."""
    figures: dict[str, list[float]] = {name: [] for name in subjects}
    for number in range(rounds):
        for name in list(subjects)[:: -1 if number % 2 else 1]:
            figures[name].append(measure(subjects[name]))
    return figures


def print_rates(case: str, rates: Mapping[str, Sequence[float]]) -> None:
    """Each subject's tokens a second, and their ratio to the first subject's in the same round."""
    first, bases = next(iter(rates.items()))
    for name, own in rates.items():
        ratio = "" if name == first else f", {spread([rate / base for rate, base in zip(own, bases)])} of {first}"
        print(f"{case}, {name}: {statistics.median(own):.1f} tokens/s{ratio}", flush=True)


def spread(values: Sequence[float], digits: int = 2) -> str:
    """The median and the range."""
    return f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def head(*cells: str) -> None:
    """Begins a Markdown table."""
    print()
    row(*cells)
    print("|---" * len(cells) + "|")


def row(*cells: object) -> None:
    print("| " + " | ".join(map(str, cells)) + " |", flush=True)
