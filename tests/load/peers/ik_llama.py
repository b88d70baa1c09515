"""Runs ik_llama.cpp's `llama-batched-bench`, which the user builds."""

from __future__ import annotations

import os
import subprocess
from typing import Any

# Weights and flags by name. Repacking at load is faster for some formats and slower for others.
# Without BF16 instructions, f16 can be faster than bf16.
SETTINGS: dict[str, tuple[str, list[str]]] = {
    f"ik-{weights}{suffix}": (weights, flags)
    for weights in ("bf16", "f16", "q8_0", "q4_k_m", "iq4_xs")
    for suffix, flags in (("", []), ("-repacked", ["-rtr"]))
}


def measure(command: list[object], prompt: int, output: int, users: int) -> dict[str, Any]:
    """The times of one batch, as `millload` would report them."""
    context = max(1024, users * (prompt + output))
    words = [*command, "-c", context, "-t", os.cpu_count(), "-npp", prompt, "-ntg", output, "-npl", users]
    done = subprocess.run([str(word) for word in words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    return result(done.stdout.decode(errors="replace"))


def result(printed: str) -> dict[str, Any]:
    table = [line.strip("| ") for line in printed.splitlines() if line.startswith("|")]
    rows = [[cell.strip() for cell in line.split("|")] for line in table]
    if len(rows) < 3:
        raise ValueError(f"llama-batched-bench printed no result: {printed[-500:]}")
    row = dict(zip(rows[0], rows[-1], strict=True))
    itl_ms = 1e3 * float(row["T_TG s"]) / int(row["TG"])
    return {"times": {"ttft_sent": {"mean": 1e3 * float(row["T_PP s"])}, "itl": {"percentiles": [itl_ms]}}}
