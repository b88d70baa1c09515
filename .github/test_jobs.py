"""Prints the parts of `make test-all` as a JSON list of commands, each for a runner of its own.

One hosted runner has neither the six hours nor the disk for all of them.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / ".ci"))

from suites import HEAVY  # noqa: E402


def commands() -> list[str]:
    [recipe] = re.findall(r"^test-all:.*\n.* SLICE=all ([a-z -]+)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    targets = recipe.split()
    targets.remove("test-heavy")
    return [f"make {target}" for target in targets] + [command for suite in HEAVY.values() for command in suite]


if __name__ == "__main__":
    print(json.dumps(commands()))
