"""The figures of the sessions benchmark's cells, as tables of one build or of two."""

from __future__ import annotations

import json
import math
import re
import statistics
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from rounds import head, row
from session_loads import WITHOUT_STORAGE

# A line of the simulator's table of nodes; the groups are its busy time, its prefill tokens and the GB that it sent.
NODE_LINE = re.compile(r"^(?:prefill|decode)-\d+ +(\S+) % +\d+ +(\d+) +\d+ +(\S+)", re.MULTILINE)
# The rate of sessions with pauses is taken between these shares of the served turns.
STEADY = (0.2, 0.7)
# A build that loses more than this of a cell is marked.
RATE_LOSS_MAX = 0.03
ATTAINMENT_LOSS_MAX = 0.02


@dataclass(frozen=True)
class Figures:
    # A digest of the workload and the cluster. Only cells with equal ones can be compared.
    inputs: str
    turns: int
    seconds: float
    turns_per_s: float
    served: float
    attainment: float
    computed_ratio: float
    busy: float
    wait_mean_s: float
    wait_max_s: float

    @staticmethod
    def read(folder: Path, inputs: str, is_batch: bool) -> Figures:
        result = json.loads((folder / "result.json").read_text())
        nodes = NODE_LINE.findall((folder / "report.txt").read_text())
        records = [json.loads(line) for line in (folder / "requests.jsonl").read_text().splitlines()]
        served = [record for record in records if record["outcome"] == "ok"]
        seconds = max(record["end_ns"] for record in records) / 1e9
        waits = [wait_s(record) for record in served] or [0]
        return Figures(
            inputs=inputs,
            turns=len(records),
            seconds=seconds,
            turns_per_s=ratio(len(served), seconds) if is_batch else steady_rate(served),
            served=len(served) / len(records),
            attainment=result["served"]["attainment"],
            computed_ratio=ratio(sum(int(node[1]) for node in nodes), result["sessions"]["unbounded_computed_tokens"]),
            busy=ratio(sum(float(node[0]) for node in nodes), 100 * len(nodes)),
            wait_mean_s=statistics.mean(waits),
            wait_max_s=max(waits),
        )


# By load, arm and users.
Cells = dict[tuple[str, str, int], Figures]


def ratio(value: float, reference: float) -> float:
    return value / reference if reference else math.nan


def wait_s(record: dict[str, Any]) -> float:
    """The time until a gateway gave the request to a node, with the client's retries."""
    on_nodes_us = record["server"]["ttft_us"] - record["server"]["route_us"]
    return max(0.0, (record["first_ns"] - record["due_ns"]) / 1e9 - on_nodes_us / 1e6)


def steady_rate(served: list[dict[str, Any]]) -> float:
    ends = sorted(record["end_ns"] / 1e9 for record in served)
    first, last = (int(share * len(ends)) for share in STEADY)
    return ratio(last - first, ends[last] - ends[first]) if ends else 0


def references(cells: Cells, load: str, arm: str, users: int) -> list[str]:
    """A cell's time for a turn against unlimited memory and the best limit on users, and the effect of its storage."""
    own = cells[load, arm, users]
    unlimited = cells.get((load, "unlimited", users))
    plain = cells.get((load, WITHOUT_STORAGE.get(arm, ""), users))
    limits = [
        (other.turns_per_s, key[2])
        for key, other in cells.items()
        if key[:2] == (load, "default") and key[2] < users and other.turns == own.turns and other.served == 1
    ]
    texts = ["-", "-", "-"]
    if unlimited:
        texts[0] = f"{ratio(unlimited.turns_per_s, own.turns_per_s):.2f}"
    if limits:
        rate, limit = max(limits)
        texts[1] = f"{ratio(rate, own.turns_per_s):.2f} ({limit})"
    if plain:
        texts[2] = ", ".join(changes(plain, own))
    return texts


def changes(before: Figures, after: Figures) -> list[str]:
    rate = ratio(after.turns_per_s, before.turns_per_s) - 1
    return [f"{rate:+.1%}", f"{100 * (after.attainment - before.attainment):+.1f}"]


def show(cells: Cells) -> None:
    own = ["Seconds", "Turns/s", "Served", "In SLO", "Computed", "Busy", "Wait, s: mean, max"]
    head("Load", "Arm", "Users", *own, "/ unlimited", "/ best limit", "Storage: turns/s, SLO points")
    for key, cell in cells.items():
        row(
            *key,
            f"{cell.seconds:.0f}",
            f"{cell.turns_per_s:.2f}",
            f"{cell.served:.1%}",
            f"{cell.attainment:.0%}",
            f"{cell.computed_ratio:.2f}",
            f"{cell.busy:.0%}",
            f"{cell.wait_mean_s:.1f}, {cell.wait_max_s:.0f}",
            *references(cells, *key),
        )


def compare(before: Cells, after: Cells) -> None:
    """Prints the cells that differ between two builds."""
    common = [key for key in after if key in before and before[key].inputs == after[key].inputs]
    changed = [key for key in common if before[key] != after[key]]
    print(f"\n{len(changed)} of {len(common)} cells changed; {len(after) - len(common)} others have no counterpart.")
    if changed:
        head("Load", "Arm", "Users", "Turns/s", "SLO points", "Served", "Computed", "Longest wait, s", "Worse")
    for key in changed:
        old = before[key]
        new = after[key]
        is_slower = new.turns_per_s < (1 - RATE_LOSS_MAX) * old.turns_per_s
        is_worse = is_slower or new.attainment < old.attainment - ATTAINMENT_LOSS_MAX or new.served < old.served
        row(
            *key,
            *changes(old, new),
            f"{old.served:.1%} to {new.served:.1%}",
            f"{old.computed_ratio:.2f} to {new.computed_ratio:.2f}",
            f"{old.wait_max_s:.0f} to {new.wait_max_s:.0f}",
            "yes" if is_worse else "",
        )


def save(cells: Cells, path: Path) -> None:
    path.write_text("".join(json.dumps({"cell": key, **asdict(cell)}) + "\n" for key, cell in cells.items()))


def load(path: Path) -> Cells:
    try:
        rows = [json.loads(line) for line in path.read_text().splitlines()]
        return {tuple(fields.pop("cell")): Figures(**fields) for fields in rows}
    except (OSError, AttributeError, KeyError, TypeError, ValueError) as error:
        sys.exit(f"{path} is no file of --save: {type(error).__name__}: {error}")
