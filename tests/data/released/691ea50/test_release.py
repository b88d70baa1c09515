"""Do today's binaries still read what commit 691ea50 (0.8.0) stored, and still offer the names that it added?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import argparse
import contextlib
import gzip
import importlib.util
import json
import re
import shutil
import subprocess
import sys
import tarfile
import urllib.error
import urllib.request
import zlib
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent
EARLIER = [FIXTURE.parent / name for name in ("4dc7b19", "f74ae7f", "45970d4", "aff6652", "e070c7a")]


def load(path):
    sys.dont_write_bytecode = True
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# The scripts of 0.7.0, 0.6.0, 0.5.0, 0.4.0 and 0.3.0.
v7 = load(EARLIER[-1] / "test_release.py")
v6, v5, v4, v3 = v7.v6, v7.v5, v7.v4, v7.v3
v5.FIXTURE = v4.FIXTURE = FIXTURE  # `pack` and `unpack` now use this folder
pack, unpack, millctl = v5.pack, v5.unpack, v5.millctl
Broken, call, get, paths, run, until = v3.Broken, v3.call, v3.get, v3.paths, v3.run, v3.until

# A model, flags, the prompts that were stored, and those that are asked. Each first prompt is one run of over 1 MiB.
LAYERED = {
    # Pages of 32 KiB. The second turn is an ordinary run, and the last prompt leaves the first run in its middle.
    "layered": ("tiny-llama-heads-128", [], [(300,), (340,)], [(340,), (200, 150)]),
    # Pages of 5 KiB, which direct I/O cannot place. Another weight format has opened the disk first.
    "layered-latent": ("tiny-deepseek-v3", ["--block-size", "32"], [(2300,)], [(2300,)]),
    "layered-recurrent": ("tiny-qwen3-5", ["--block-size", "64"], [(4300,)], [(4300,)]),
    "layered-head": ("drafts/tiny-deepseek-v3-mtp", v3.MTP, [(1500,)], [(1500,), (35,)]),
}
# One row in so many of these matrices is kept, so that the archives are small.
KV_MATRICES = re.compile(r"self_attn\.(k_proj|v_proj|kv_a_proj_with_mqa)\.weight$")
KEPT_ROW = 16
RECORD_MAGIC = b"MILLRKV\0"
# A name, the trainer's files, and whether they replace others. Both that remain were saved into one directory.
ADAPTER_LOADS = [("policy", "plain", False), ("policy", "patterns", True), ("reference", "plain", False)]
# Where each case's node keeps its copies.
COPIES = {"copies": "run/adapters", "copies-node": ".cache/millrace/adapters/local"}
SPLIT = ["--prefill", "1", "--decode", "1", "--route", "split"]
MIXED_GPUS = "--device h100,a100 --prices gpu.h100=2.5,gpu.a100=1.3,host=0"


def thin_model(case):
    """Most of its KV is zero. A head would no longer guess such a model's tokens, so its model stays as it is."""
    model, flags, *_ = LAYERED[case]
    file = v7.copy_model("model", [model]) / "model.safetensors"
    data = bytearray(file.read_bytes())
    end = 8 + int.from_bytes(data[:8], "little")
    for name, place in json.loads(data[8:end]).items():
        if KV_MATRICES.search(name) and flags != v3.MTP:
            start, stop = (end + offset for offset in place["data_offsets"])
            row_bytes = (stop - start) // place["shape"][0]
            for row in filter(lambda row: row % KEPT_ROW, range(place["shape"][0])):
                data[start + row * row_bytes : start + (row + 1) * row_bytes] = bytes(row_bytes)
    file.write_bytes(data)


def layered_cluster(case, dtypes=v3.F32):
    """The node writes nothing until it stops, and then each prompt as one run."""
    thin_model(case)
    flags = ["--kv-blocks", "256", "--kv-write-delay", "3600", *v5.CONTEXT, *v3.DISK, *dtypes, *LAYERED[case][1]]
    return v3.serve("node", [], "--served-model-name", "m", *flags)


def layered_files():
    """Such a file begins with a page, and any other with a header."""
    return [path for path in v5.kv_files() if not path.read_bytes().startswith(RECORD_MAGIC)]


def store_layered(case):
    if case == "layered-latent":
        with layered_cluster(case, ["--dtype", "bf16", "--kv-dtype", "f32"]):
            until("the first format is noted", lambda: list(Path().rglob("weights/*/bf16-file")))
    for prompt in LAYERED[case][2]:
        with layered_cluster(case) as url:
            v4.completion(url, *prompt, max_tokens=1)
    if len(layered_files()) != 1:
        raise Broken(f"{case}: no run is stored by layer, but {[path.stat().st_size for path in v5.kv_files()]}")
    pack(case, *v5.KV_FOLDERS)


def reopen_layered(case):
    unpack(case)
    (_, flags, _, asked), stored = LAYERED[case], v5.kv_files()
    with layered_cluster(case) as url:
        found = {"answers": [v4.answer(url, *prompt) for prompt in asked]}
        if flags == v3.MTP:
            # Only the drafts show a head's lost records, and only after a prompt as short as those it was trained on.
            reply = v4.completion(url, *asked[-1], millrace_timings=True)
            found["accepted"] = reply["millrace"]["accepted_draft_tokens"]
        return found | v5.faults(stored), set()


@contextlib.contextmanager
def copying_cluster(case):
    """A node under `serve`, or one that was started by itself. Neither has a disk tier."""
    if case == "copies":
        with v5.cluster(v7.BASE, *v3.F32, "--allow-runtime-lora-updating") as url:
            yield url
        return
    v7.copy_model("model", v7.BASE)
    cluster = v7.coordinators([v7.free_address()], "model", "--allow-runtime-lora-updating")
    with cluster as ([url], peers), v7.node("decode-1", "model", peers):
        yield url


def store_copies(case):
    with copying_cluster(case) as url:
        for name, files, in_place in ADAPTER_LOADS:
            v7.copy_model("trainer", [f"lora/{files}"])
            fields = {"lora_name": name, "lora_path": f"{v3.HERE}/trainer", "load_inplace": in_place}
            get(f"{url}/v1/load_lora_adapter", fields)
            shutil.rmtree("trainer")
        run("millctl", "snapshot", "save", "state.mr")
    pack(case, "run/coordinator-1", COPIES[case], "state.mr")


def reopen_copies(case):
    """The trainer's directory is gone, so the node's copies are all that is left of these adapters."""

    def answers():
        with copying_cluster(case) as url:
            return {name: v7.answer(url, name, 40)["ids"] for name, *_ in ADAPTER_LOADS}

    unpack(case)
    found = {"log": answers()}
    v7.restore()
    return {**found, "snapshot": answers()}, set()


@contextlib.contextmanager
def rollout_cluster():
    """A coordinator as the chart starts it for a model from the Hub, and a node of each set of weights."""
    v7.copy_model("base", v7.BASE)
    v7.write_fine_tune()
    (v7.copy_model("gateway", v7.BASE) / "model.safetensors").unlink()
    cluster = v7.coordinators([v7.free_address()], "gateway", "--weights-timeout", "0")
    with cluster as ([url], peers), v7.node("decode-base", "base", peers), v7.node("decode-tuned", "tuned", peers):
        yield url, peers


def serving_weights():
    (serving,) = (weights for weights in v7.loaded_weights() if weights["state"] == "serving")
    return {"node": serving["nodes"][0], "cause": serving["cause"]}


def store_rollout(case):
    with rollout_cluster() as (_, peers):
        millctl("config", "set", "autoscaling.flex=false")
        with v7.node("decode-tuned-2", "tuned", peers):
            until("the weights are switched", lambda: serving_weights()["node"] != "decode-base")
        run("millctl", "snapshot", "save", "state.mr")
    pack(case, "run/coordinator-1", "state.mr")


def reopen_rollout(case):
    """Both sets have one node and the base's is the older, so only the stored switch makes the fine-tune serve."""

    def state():
        with rollout_cluster() as (url, _):
            settings = {change["key"]: change["new"] for change in millctl("config", "diff")["changes"]}
            names.update(paths(v7.loaded_weights(), "cluster status.models.loaded_weights"))
            return {"serving": serving_weights(), "ids": v7.answer(url, "m", 40)["ids"], "settings": settings}

    unpack(case)
    names = set()
    found = {"log": state()}
    v7.restore()
    return {**found, "snapshot": state()}, names


def split_cluster(*flags):
    return v5.chat_cluster("tiny-granite4", *SPLIT, *flags)


def store_load(case):
    Path("session.json").write_text(json.dumps(v4.SESSION))
    run("millload", "plan", "-o", "session.plan", "trace", "session.json", "--by-session", "--vocabulary", "3..290")
    with split_cluster() as url:
        run("millload", "run", "session.plan", "--url", url, "--allow-lag", "-o", "ran")
    pack(case, "session.json", "session.plan", "ran/result.json", "ran/requests.jsonl", "ran/requests.csv")


def reopen_load(case):
    """A later version may add columns after the released ones."""
    unpack(case)
    run("millload", "report", "ran", "--plan", "session.plan", "-o", "again")
    stored, again = (json.loads(Path(name, "result.json").read_text()) for name in ("ran", "again"))
    found = {"report": list(v3.differences(stored, again, "result"))}
    found["disaggregated"] = again["kv_transfers"]["disaggregated"]
    rows = zip(*(Path(name, "requests.csv").read_text().splitlines() for name in ("ran", "again")))
    found["rows_kept"] = sum(f"{now},".startswith(f"{was},") for was, now in rows)

    sizing = f"--slo ttft=5s,tpot=200ms --sessions 2 --devices 1 {MIXED_GPUS} --requests-max 50 --kv-disk-size 0 -j 1"
    run("millload", "size", "session.json", *sizing.split())
    size = json.loads(Path("sizing/size.json").read_text())
    return found, {*paths(again["kv_transfers"], "result.kv_transfers"), *paths(size, "size --sessions")}


def status_of(url, body, **headers):
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", **{name.replace("_", "-"): text for name, text in headers.items()}}
    try:
        with urllib.request.urlopen(urllib.request.Request(url, data, headers), timeout=v3.WAIT_S) as reply:
            return reply.status
    except urllib.error.HTTPError as error:
        return error.code


def new_requests(url):
    """The status of each request that 0.7.0 refused."""

    def strict(schema):
        named = {"name": "s", "strict": True, "schema": schema}
        return {"response_format": {"type": "json_schema", "json_schema": named}}

    def forced(parameters):
        tool = {"type": "function", "function": {"name": "level", "parameters": parameters}}
        return {"tools": [tool], "tool_choice": "required"}

    chat = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1}
    chats = {
        "look-ahead": strict({"type": "string", "pattern": r"^(?=.*\d)[a-z0-9]{4}$"}),
        "propertyNames with a pattern": strict({"type": "object", "propertyNames": {"pattern": "^[a-z]+$"}}),
        "a tool with unknown types": forced({"type": "dict", "properties": {"at": {"type": "float"}}}),
    }
    found = {name: status_of(url + "/v1/chat/completions", chat | body) for name, body in chats.items()}

    route, plain = url + "/v1/completions", {"prompt": [5], "max_tokens": 1}
    found["1,025 prompts"] = status_of(route, plain | {"prompt": [[5]] * 1025})
    found["1,025 choices"] = status_of(route, plain | {"n": 1025})
    found["short fingerprint"] = status_of(route, plain, x_millrace_fingerprint=v7.loaded_weights()[0]["fingerprint"])
    found["compressed"] = status_of(route, gzip.compress(json.dumps(plain).encode()), content_encoding="gzip")
    return found


def last_transfer():
    def transfer():
        newest = millctl("requests", "list")["requests"][0]
        return millctl("requests", "show", newest["id"])["requests"][0]["attempts"][0]["transfer"]

    until("the KV transfer is reported", transfer)
    return transfer()


def reports(_):
    found, names = {}, set()
    with split_cluster("--kv-transport", "quic") as url:
        v4.answer(url, 70)
        found["quic"] = last_transfer()["transport"]
        found["reset_by_default"] = status_of(url + "/reset_prefix_cache", {})
    with split_cluster() as url:
        v4.completion(url, 70, **v7.FLEX)
        transfer = last_transfer()
        found["auto"] = transfer["transport"]
        found["doctor"] = "kv transport" in [check["name"] for check in v7.ask("doctor")["checks"]]
        names |= set(paths(transfer, "requests show.requests.attempts.transfer"))

    with v5.chat_cluster("tiny-granite4", "--allow-prefix-cache-reset", "--listen", v7.free_address()) as url:
        v4.completion(url, 70, **v7.FLEX)
        until("the cache is reset", lambda: call(url + "/reset_prefix_cache", {"any": "body"})["success"])
        found["hit_after_reset"] = v4.answer(url, 70)["cached"]
        found["served"] = new_requests(url)
        # The parts of a reply's content depend on the sampled tokens.
        names |= {name for name in v3.offered(url) if not name.startswith("reply ")}
    return found, names


def options(case):
    schema = (v3.PROJECT / "deploy/helm/millrace/values.schema.json").read_text()
    targets = re.findall(r"^(test-interpreter):", (v3.PROJECT / "Makefile").read_text(), re.MULTILINE)
    found = {"chart takes autoscaling.flex": '"autoscaling.flex"' in schema}
    return found, v7.options(case)[1] | {f"make {target}" for target in targets}


# What stores each case, and what observes it.
CASES = {
    **dict.fromkeys(LAYERED, (store_layered, reopen_layered)),
    **dict.fromkeys(COPIES, (store_copies, reopen_copies)),
    "rollout": (store_rollout, reopen_rollout),
    "load": (store_load, reopen_load),
    "reports": (None, reports),
    "options": (None, options),
}


def observe(case):
    with v4.scratch(in_memory=True):
        return CASES[case][1](case)


def check(cases):
    released = json.loads((FIXTURE / "released.json").read_text())
    for case in cases:
        found, names = observe(case)
        if changed := list(v3.differences(released[case]["found"], found, case)):
            raise Broken(f"{len(changed)} changed: {'; '.join(changed[:10])}")
        if gone := set(released[case]["names"]) - names:
            raise Broken(f"gone: {', '.join(sorted(gone))}")
    names = {name for case in cases for name in released[case]["names"]}
    return f"{len(cases)} cases and {len(names)} new names of 691ea50 are whole"


def record(cases):
    if run("millctl", "--version").split() != ["millctl", "0.8.0"]:
        raise Broken("--record needs the binaries of 691ea50, which are version 0.8.0")
    path = FIXTURE / "released.json"
    released = json.loads(path.read_text()) if path.exists() else {}
    earlier = (case for folder in EARLIER for case in json.loads((folder / "released.json").read_text()).values())
    known = {name for case in earlier for name in case["names"]}
    for case in cases:
        if store := CASES[case][0]:
            with v4.scratch(in_memory=True):
                store(case)
        found, names = observe(case)
        released[case] = {"found": found, "names": sorted(names - known)}
        path.write_text(json.dumps(released, indent=1) + "\n")
    return f"recorded {len(cases)} cases"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES), metavar="CASE", help="%(choices)s")
    parser.add_argument("--record", action="store_true", help="write the fixture anew; only with the released binaries")
    args = parser.parse_args()
    failures = (Broken, OSError, EOFError, LookupError, TypeError, ValueError, tarfile.TarError, zlib.error)
    try:
        print("ok:", (record if args.record else check)(args.only))
        return 0
    except (*failures, subprocess.TimeoutExpired) as error:
        print("FAILED:", *repr(error).split())
        return 1


if __name__ == "__main__":
    sys.exit(main())
