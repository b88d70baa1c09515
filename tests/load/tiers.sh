#!/bin/bash
# The share of prompt tokens that agent sessions find cached: with pools that hold everything, with small pools, and with small pools and disks.
# usage: tiers.sh BIN MODEL TRACE SMALL_BLOCKS [arguments of millctl local up]
# SMALL_BLOCKS is the size of each of the two pools. REQUESTS=n takes the first n rows of the trace, 1000 when absent.
set -eu -o pipefail
bin=$1 model=$2 trace=$3 small=$4
shift 4
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
"$bin/millload" plan -o "$out/plan" trace "$trace" --block-tokens 16 --spread --requests "${REQUESTS:-1000}" --speed "${SPEED:-1}" >&2
for pools in "--kv-blocks 16384" "--kv-blocks $small" "--kv-blocks $small --kv-disk-size 8GiB"; do
  # shellcheck disable=SC2086 # $pools is several words
  coproc "$bin/millctl" local up --model "$model" --http 127.0.0.1:0 --coordinators 1 --prefill 1 --decode 1 --exit-with-parent $pools "$@"
  cluster=$COPROC_PID
  read -r _ url <&"${COPROC[0]}"
  # Exit code 1 is about latency, which is not measured here.
  "$bin/millload" run "$out/plan" --url "$url" -o "$out/run" >&2 || [ $? -eq 1 ]
  kill "$cluster"
  wait "$cluster" || true
  python3 - "$out/run/requests.jsonl" "$pools" <<'PYTHON'
import json, sys
rows = [row for row in map(json.loads, open(sys.argv[1])) if row.get("cached_tokens") is not None]
if not rows:
    sys.exit("no request was answered")
share = sum(row["cached_tokens"] for row in rows) / sum(row["prompt_tokens"] for row in rows)
print(f"{sys.argv[2]}: {share:.1%} cached in {len(rows)} requests")
PYTHON
  rm -rf "$out/run"
done
