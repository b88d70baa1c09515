"""The hit rate that `millctl cache report` predicts at half and at twice the cache size, beside runs at those sizes.

One mock node replays `claude_code_mix.jsonl`, scaled by --block-tokens / 512. Exits with 1 if a prediction is off by
more than 2 points.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from cluster import Cluster
from mock_cluster import run, write_model
from rounds import argument_parser, head, row

ERROR_MAX = 0.02
NODE = "--coordinators 1 --prefill 0 --decode 1 --dtype f32 --checksum-engine 0 --speculative-tokens 0"


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--traces", type=Path, required=True, help="folder of the traces")
    parser.add_argument("--block-tokens", type=int, default=512, help="tokens of each hash id")
    parser.add_argument("--ids", type=int, default=4096, help="hash ids that the cache holds")
    parser.add_argument("--speed", type=float, default=10)
    args = parser.parse_args()

    def replay(factor: float) -> Any:
        with Cluster(args.bin) as cluster:
            millload, plan, model = args.bin / "millload", cluster.folder / "plan.jsonl", cluster.folder / "model"
            shape = [f"--block-tokens={args.block_tokens}", "--output-scale=0.001", f"--speed={args.speed}"]
            trace = args.traces / "claude_code_mix.jsonl"
            run(millload, "plan", "-o", plan, "trace", trace, "--vocabulary=3..300", *shape)
            write_model(model)
            cluster.up(model, f"{NODE} --kv-blocks {round(factor * args.ids * args.block_tokens / 16)}")
            run(millload, "run", plan, "--url", cluster.url, "--allow-lag", "--quiet", "-o", cluster.folder / "results")
            return cluster.query("cache report")["models"][0]

    reports = {factor: replay(factor) for factor in (1, 0.5, 2)}
    predicted = {point["factor"]: point["hit_rate"] for point in reports[1]["curve"]}
    head("Cache size", "Requests", "Hit rate, %", "Predicted from 1x, %")
    for factor, report in sorted(reports.items()):
        row(f"{factor}x", report["requests"], f"{100 * report['hit_rate']:.1f}", f"{100 * predicted[factor]:.1f}")
    if any(abs(report["hit_rate"] - predicted[factor]) > ERROR_MAX for factor, report in reports.items()):
        sys.exit(f"a prediction is off by more than {100 * ERROR_MAX:.0f} points")


if __name__ == "__main__":
    main()
