"""What earlier runs on this machine know of each entry, and the order of the queue that follows from it."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass, replace
from enum import IntEnum
from pathlib import Path

from scheduler import Entry, run
from sources import Checkout, digest

# An entry that this many runs in a row have left is reported, and is due even if its inputs have not changed.
OVERDUE_RUNS = 20
# An entry is expected to take this much longer than last time.
MARGIN = 1.2
# A measured time shrinks with each run that leaves its entry, so one slow run does not exclude the entry for good.
DECAY = 0.97


class Due(IntEnum):
    """Why an entry should run, most urgent first. The reason stays until the entry passes."""

    FAILED = 0
    NEW_OR_EDITED = 1
    INPUTS_CHANGED = 2
    UNCHANGED = 3


@dataclass
class Row:
    due: int
    source_digest: str
    inputs_digest: str
    seconds: float | None = None
    passes: int = 0
    # The runs since the entry last passed or failed, the present one included.
    runs_left: int = 0


def load(path: Path | None) -> dict[str, Row]:
    if not path or not path.exists():
        return {}
    try:
        return {name: Row(**row) for name, row in json.loads(path.read_text()).items()}
    except (ValueError, TypeError, AttributeError) as error:
        print(f"ci: starting a new record, because {path} is unreadable: {error}")
        return {}


class Record:
    def __init__(self, path: Path | None, entries: list[Entry], checkout: Checkout) -> None:
        """Begins a run of these entries."""
        self.path = path
        self.entries = entries
        self.rows = load(path)
        is_first_run = not self.rows
        for entry in entries:
            source_digest = digest(entry.source.text.encode())
            inputs_digest = checkout.digest(entry.inputs)
            due = due_since_base(entry, checkout) if is_first_run else Due.NEW_OR_EDITED
            row = self.rows.setdefault(entry.name, Row(due, source_digest, inputs_digest))
            if row.source_digest != source_digest:
                row.due = min(row.due, Due.NEW_OR_EDITED)
            if row.inputs_digest != inputs_digest or row.runs_left >= OVERDUE_RUNS:
                row.due = min(row.due, Due.INPUTS_CHANGED)
            row.source_digest = source_digest
            row.inputs_digest = inputs_digest
            if row.seconds and row.runs_left:
                row.seconds *= DECAY
            row.runs_left += 1

    def ordered(self, day: str) -> list[Entry]:
        """The gate, and then the most urgent entries, longest unrun first. Among equals, the areas take turns.

        The day breaks ties, so machines that keep no record do not always leave the same entries.
        """
        queue = [entry for entry in self.entries if not entry.is_gate]
        taken: Counter[tuple[int, int, str]] = Counter()
        keys = {}
        for entry in sorted(queue, key=lambda entry: digest(f"{day} {entry.name}".encode())):
            row = self.rows[entry.name]
            equals = (row.due, row.runs_left, entry.area)
            # The entries of a round that run alone are adjacent, so the machine empties once for all of them.
            place_in_round = (entry.lane == "alone", digest(f"{day} {entry.area}".encode()))
            keys[entry.name] = (row.due, -row.runs_left, taken[equals], place_in_round)
            taken[equals] += 1
        queue.sort(key=lambda entry: keys[entry.name])
        return [entry for entry in self.entries if entry.is_gate] + [self.prepared(entry) for entry in queue]

    def prepared(self, entry: Entry) -> Entry:
        """The entry with its measured time and its slice. Each pass moves it to the next slice."""
        row = self.rows[entry.name]
        chosen = entry.job.env.get("MILLRACE_SLICE", "0")
        if chosen.isdigit():
            chosen = str(int(chosen) + row.passes)
        job = replace(entry.job, env={**entry.job.env, "MILLRACE_SLICE": chosen, "SLICE": chosen})
        return replace(entry, job=job, estimate_s=row.seconds * MARGIN if row.seconds else entry.estimate_s)

    def note(self, entry: Entry, result: run.Result) -> None:
        row = self.rows[entry.name]
        if result.was_stopped:
            row.seconds = max(result.seconds, entry.estimate_s)
        elif result.has_passed:
            row.due = Due.UNCHANGED
            row.seconds = result.seconds
            row.passes += 1
            row.runs_left = 0
        else:
            # The time of a failure is not kept: after a timeout, the entry would not fit the next run.
            row.due = Due.FAILED
            row.runs_left = 0

    def save(self) -> None:
        if self.path:
            partial = self.path.with_suffix(".part")
            partial.write_text(json.dumps({name: vars(row) for name, row in self.rows.items()}))
            partial.replace(self.path)

    def report(self) -> list[str]:
        """Names every entry that this run left, and then those that need attention."""
        left = {entry.name: self.rows[entry.name] for entry in self.entries if self.rows[entry.name].runs_left}
        lines = [f"left: {name} ({describe(row.due)})" for name, row in left.items()]
        for name, row in left.items():
            if row.due == Due.FAILED:
                lines.append(f"WARNING: failed last time, and was left: {name}")
            elif row.runs_left >= OVERDUE_RUNS:
                lines.append(f"WARNING: left in {row.runs_left} runs in a row: {name}")
        if left:
            edited = sum(row.due == Due.NEW_OR_EDITED for row in left.values())
            never = sum(not row.passes for row in left.values())
            lines.append(
                f"left {len(left)} of {len(self.entries)} entries: {edited} are new or edited, and {never} have "
                "no recorded pass. `make test-all` runs them."
            )
        return lines


def describe(due: int) -> str:
    return Due(due).name.lower().replace("_", " ")


def due_since_base(entry: Entry, checkout: Checkout) -> Due:
    if checkout.is_edited(entry.source):
        return Due.NEW_OR_EDITED
    return Due.INPUTS_CHANGED if checkout.has_changed(entry.inputs) else Due.UNCHANGED
