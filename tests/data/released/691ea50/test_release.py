"""Do today's binaries still read what commit 691ea50 (0.8.0) stored?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import contextlib
import importlib.util
import json
import re
import sys
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent


def load(folder):
    sys.dont_write_bytecode = True
    (path,) = folder.glob("*.py")
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# The scripts of 0.7.0, 0.6.0, 0.5.0, 0.4.0 and 0.3.0.
v7 = load(FIXTURE.parent / "e070c7a")
v6, v5, v4, v3 = v7.v6, v7.v5, v7.v4, v7.v3
v5.FIXTURE = v4.FIXTURE = FIXTURE  # `unpack` now reads this folder
unpack, run = v5.unpack, v3.run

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
# Both were loaded from one directory.
ADAPTERS = ["policy", "reference"]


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


def layered_cluster(case):
    thin_model(case)
    flags = ["--kv-blocks", "256", "--kv-write-delay", "3600", *v5.CONTEXT, *v3.DISK, *v3.F32, *LAYERED[case][1]]
    return v3.serve("node", [], "--served-model-name", "m", *flags)


def reopen_layered(case):
    unpack(case)
    (_, flags, _, asked), stored = LAYERED[case], v5.kv_files()
    with layered_cluster(case) as url:
        found = {"answers": [v4.answer(url, *prompt) for prompt in asked]}
        if flags == v3.MTP:
            # Only the drafts show a head's lost records, and only after a prompt as short as those it was trained on.
            reply = v4.completion(url, *asked[-1], millrace_timings=True)
            found["accepted"] = v3.accepted(reply)
        return found | v5.faults(stored)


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


def reopen_copies(case):
    """The trainer's directory is gone, so the node's copies are all that is left of these adapters."""

    def answers():
        with copying_cluster(case) as url:
            return {name: v7.answer(url, name, 40)["ids"] for name in ADAPTERS}

    unpack(case)
    found = {"log": answers()}
    v7.restore()
    return {**found, "snapshot": answers()}


@contextlib.contextmanager
def rollout_cluster():
    """A coordinator as the chart starts it for a model from the Hub, and a node of each set of weights."""
    v7.copy_model("base", v7.BASE)
    v7.write_fine_tune()
    (v7.copy_model("gateway", v7.BASE) / "model.safetensors").unlink()
    cluster = v7.coordinators([v7.free_address()], "gateway", "--weights-timeout", "0")
    with cluster as ([url], peers), v7.node("decode-base", "base", peers), v7.node("decode-tuned", "tuned", peers):
        yield url


def serving_weights():
    (serving,) = (weights for weights in v7.loaded_weights() if weights["state"] == "serving")
    return {"node": serving["nodes"][0], "cause": serving["cause"]}


def reopen_rollout(case):
    """Both sets have one node and the base's is the older, so only the stored switch makes the fine-tune serve."""

    def state():
        with rollout_cluster() as url:
            return {"serving": serving_weights(), "ids": v7.answer(url, "m", 40)["ids"], "settings": v4.settings()}

    unpack(case)
    found = {"log": state()}
    v7.restore()
    return {**found, "snapshot": state()}


def reopen_load(case):
    unpack(case)
    run("millload", "report", "ran", "--plan", "session.plan", "-o", "again")
    stored, again = (json.loads(Path(name, "result.json").read_text()) for name in ("ran", "again"))
    return {"report": list(v3.differences(stored, again, "result"))}


CASES = {
    **dict.fromkeys(LAYERED, reopen_layered),
    **dict.fromkeys(["copies", "copies-node"], reopen_copies),
    "rollout": reopen_rollout,
    "load": reopen_load,
}


if __name__ == "__main__":
    sys.exit(v3.main(__doc__, FIXTURE, CASES, v4.scratch))
