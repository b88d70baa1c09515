"""Four mock nodes that were started with the wrong split for their load, against four aggregated ones.

The engines sleep 2 ms for each token, so the two clusters of a case run at the same time on few cores.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from cluster import DATA, local_cluster
from rounds import argument_parser, head, row

# The split, and the lengths for which it is wrong.
CASES = {
    "--prefill 3 --decode 1": "--prompt 4..12 --output 24..72",
    "--prefill 1 --decode 3": "--prompt 32..96 --output 2",
}
AGGREGATED = "--prefill 0 --decode 4 --route aggregated"


def seconds(binaries: Path, workload: str, layout: str) -> float:
    """The time in which 32 clients get through the workload."""
    flags = f"{layout} --coordinators 1 --checksum-engine 2000 --speculative-tokens 0"
    with local_cluster(binaries, DATA / "tiny-llama-mqa", flags) as cluster, tempfile.TemporaryDirectory() as out:
        plan = f"plan -o {out}/plan random --vocabulary 3..300 --arrivals closed --users 32 {workload}"
        for words in (plan, f"run {out}/plan --url {cluster.url} --allow-lag --quiet -o {out}"):
            subprocess.run([binaries / "millload", *words.split()], stdout=subprocess.DEVNULL, check=True)
        result = json.loads(Path(out, "result.json").read_text())
    if result["ok"] != result["counted"]:
        sys.exit(f"{layout}: {result['counted'] - result['ok']} requests failed")
    return float(result["seconds"])


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--requests", type=int, default=1500)
    args = parser.parse_args()
    head("Started as", "Load", "Throughput / aggregated")
    for layout, lengths in CASES.items():
        with ThreadPoolExecutor(2) as pool:
            run = partial(seconds, args.bin, f"{lengths} --requests {args.requests}")
            own, aggregated = pool.map(run, [layout, AGGREGATED])
        row(layout, lengths, f"{aggregated / own:.2f}")


if __name__ == "__main__":
    main()
