"""Do today's binaries still read what commit f74ae7f (0.4.0) stored?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import contextlib
import importlib.util
import json
import math
import os
import re
import shutil
import struct
import sys
import tarfile
import time
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent


def load(folder):
    sys.dont_write_bytecode = True
    (path,) = folder.glob("*.py")
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


old = load(FIXTURE.parent / "4dc7b19")
Broken, call, get, run, until = old.Broken, old.call, old.get, old.run, old.until

CONTEXT = ["--hf-overrides", json.dumps({"max_position_embeddings": 4096})]
BF16 = ["--kv-dtype", "bf16"]
DRIVES = ["--kv-disk", "drive-0", "--kv-extra-disk", "drive-1", "--kv-extra-disk", "drive-2", *old.DISK]
# A prompt is its length, then the positions at which it leaves the plain one. A full run has 128 blocks.
UNRELATED = [(70, fork) for fork in range(8)]
# A second turn and two branches. The first prompt that is asked finds a state only where they branch.
TURNS = [(530,), (600,), (400, 300), (400, 300, 310)], [(330, 300, 305), (400, 300), (600,)]
LONG_AND_BRANCH = [(2100,), (700, 600)], [(2100,), (700, 600)]
# A model, flags, the prompts that were stored, and those that are asked.
KV_CASES = {
    "disk": ("tiny-llama-mqa", old.DISK + BF16, [(2100,), (200, 100)], [(2100,), (200, 100)]),
    "drives": ("tiny-llama-mqa", DRIVES + BF16, UNRELATED, UNRELATED),
    # The second prompt ends inside a run, and finds it by two links.
    "shared": ("tiny-llama-mqa", old.SHARED + BF16, [(2100,), (2060, 100)], [(2100,), (2000, 100)]),
    "head": ("drafts/tiny-qwen3-5-mtp", old.DISK + old.MTP, [(67,)], [(67,)]),
    "head-shared": ("drafts/tiny-deepseek-v3-mtp", old.SHARED + old.MTP + BF16, [(2070,)], [(2070,), (35,)]),
    "windows": ("tiny-gemma4-edge", old.DISK + BF16, *TURNS),
    "windows-shared": ("tiny-gemma3-softcap", old.SHARED, *LONG_AND_BRANCH),
    "recurrent": ("tiny-granite4-hybrid", old.DISK, *TURNS),
    "recurrent-shared": ("tiny-lfm2", old.SHARED, *LONG_AND_BRANCH),
    "compressed": ("tiny-deepseek-v4", old.DISK, [(300,)], [(300,)]),
}
CHAT_MODEL = ["tiny-granite4", "byte-tokenizer"]
STATES = Path(".local/state/millrace")
# What follows `serve-PORT` in the directory's name, and the flags that lead to it.
STATE_CASES = {
    "state": ("", ["--host", "127.0.0.1"]),
    "state-replicas": ("-127.0.0.2-3-coordinators", ["--host", "127.0.0.2", "--coordinators", "3"]),
}
# Kinds of trace that are new, and the flags that each needs.
TRACES = {
    "recorded.jsonl": [],
    "sessions": [],
    "trace.bailian-form.jsonl": ["--trace-block", "16"],
    "trace.no-hashes.jsonl": [],
    "trace.unix-ms.csv": [],
    "trace.unix-seconds.jsonl": [],
    "trace.usage.csv": [],
}
# Of a Granite 3 MoE of 17 MB. The digest of less than 16 MiB is not cached.
MOE_CONFIG = {
    "architectures": ["GraniteMoeForCausalLM"],
    "model_type": "granitemoe",
    "hidden_size": 48,
    "intermediate_size": 24,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "num_hidden_layers": 1,
    "num_local_experts": 4,
    "num_experts_per_tok": 2,
    "max_position_embeddings": 256,
    "tie_word_embeddings": True,
    "vocab_size": 90_000,
}
MOE_SHAPES = {
    "embed_tokens": [90_000, 48],
    "norm": [48],
    "layers.0.input_layernorm": [48],
    "layers.0.post_attention_layernorm": [48],
    "layers.0.self_attn.q_proj": [48, 48],
    "layers.0.self_attn.k_proj": [24, 48],
    "layers.0.self_attn.v_proj": [24, 48],
    "layers.0.self_attn.o_proj": [48, 48],
    "layers.0.block_sparse_moe.router.layer": [4, 48],
    "layers.0.block_sparse_moe.input_linear": [4, 48, 48],
    "layers.0.block_sparse_moe.output_linear": [4, 48, 24],
}


def files(*folders):
    """Files and symbolic links."""
    found = (path for top in map(Path, folders) for path in (top, *top.rglob("*")))
    return sorted(path for path in found if path.is_symlink() or path.is_file())


def unpack(name):
    """The newest file gets the present time, and the others keep their distance to it."""
    with tarfile.open(FIXTURE / f"{name}.tar.gz") as archive:
        members = archive.getmembers()
        shift = int(time.time()) - max(member.mtime for member in members)
        for member in members:
            member.mtime += shift
        archive.extractall(members=members, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))


def copy_model(folders):
    for folder in folders:
        shutil.copytree(old.DATA / folder, "model", dirs_exist_ok=True)


def millctl(*words):
    """Asks the one cluster that runs, wherever it keeps its state."""
    return json.loads(run("millctl", *words, "-o", "json"))


def tenants():
    """A list, so that a tenant that has come back is a difference too."""
    return sorted(millctl("tenants", "list")["tenants"], key=lambda tenant: tenant["name"])


def settings():
    return {change["key"]: change["new"] for change in millctl("config", "diff")["changes"]}


def completion(url, length, *forks, key="none", **more):
    def token(at):
        shift = 7 * sum(at >= fork for fork in forks) + (forks[0] if at in forks else 0)
        return 3 + (at + shift) % 29 * 37 % 59

    body = {"model": "m", "prompt": list(map(token, range(length))), "max_tokens": 12, "temperature": 0}
    return json.loads(get(url + "/v1/completions", {**body, "ignore_eos": True, "return_token_ids": True, **more}, key))


def answer(url, *prompt, key="none"):
    return old.tokens(completion(url, *prompt, key=key))


@contextlib.contextmanager
def coordinator(name, folder, *more):
    """Gives the API's address and that for nodes. `millctl` then asks this coordinator."""
    if not Path("pki").exists():
        run("millctl", "certs", "init", "--cluster", "local", "--dir", "pki")
        for role, holder in (("coordinator", "coordinator-1"), ("decode", "decode-1"), ("admin", "operator")):
            run("millctl", "certs", "issue", "--dir", "pki", "--role", role, "--name", holder)
    address, http = (f"127.0.0.1:{old.free_port()}" for _ in range(2))
    own = f"--id 1 --name coordinator-1 --certs pki/coordinator-1 --cluster local --dir {folder} --shutdown-delay 0"
    own += f" --listen {address} --peers 1={address} --model {old.HERE}/model --model-name m"
    with old.coordinator(name, http, *own.split(), *more):
        run("millctl", "context", "add", name, "--certs", "pki/operator", "--coordinators", f"1={address}", "--use")
        yield f"http://{http}", address


@contextlib.contextmanager
def kv_cluster(case):
    """Gives the API's address. Only a node's own flags name several drives."""
    model, flags, *_ = KV_CASES[case]
    flags = ["--kv-blocks", "512", *old.F32, *CONTEXT, *flags]
    if "--kv-extra-disk" not in flags:
        with old.serve(case, [model], "--served-model-name", "m", *flags) as url:
            yield url
        return
    copy_model([model])
    with coordinator("coordinator", "run/coordinator-1", *old.F32, *CONTEXT, *BF16) as (url, address):
        health = f"127.0.0.1:{old.free_port()}"
        own = f"--name decode-1 --cluster local --certs pki/decode-1 --model {old.HERE}/model --device cpu --threads 1"
        own += f" --coordinators 1={address} --listen 127.0.0.1:0 --health {health}"
        with old.running(case, "decode-node", *own.split(), *flags) as wait_for:
            wait_for(lambda: old.responds(f"{url}/readyz") and old.responds(f"http://{health}/readyz"))
            yield url


def reopen_kv(case):
    """Only the release's own files are looked at. What a later version adds is its own matter."""
    unpack(case)
    # The ids are those of a CPU without this feature. With it, attention over bf16 KV rounds its queries.
    os.environ["MILLRACE_HIDE_CPU_FEATURES"] = "avx512_bf16"
    stored, asked = [path for path in files(".") if path.suffix in (".kv", ".run")], KV_CASES[case][3]
    with kv_cluster(case) as url:
        found = {"answers": [answer(url, *prompt) for prompt in asked]}
        if "--speculative-config" in KV_CASES[case][1]:
            # Only the drafts show a head's lost records, and only after a prompt as short as those it was trained on.
            found["accepted"] = old.accepted(completion(url, *asked[-1], millrace_timings=True))
        found["tier_errors"] = old.tier_errors()
    found["deleted"] = sum(not path.exists() for path in stored)
    return found


def plain_serve(port, *more):
    """Without --dir."""
    copy_model(CHAT_MODEL)
    own = f"--port {port} --served-model-name m --device cpu --threads 1 --kv-blocks 128"
    return old.started("serve", "serve", f"{old.HERE}/model", *own.split(), *old.F32, *old.DISK, *more)


def stays_closed(port, flags, stored):
    """Flags that lead to another directory must not open a port that required keys."""
    try:
        with plain_serve(port, *flags) as url:
            return old.respond(url, "Hello").get("status") == 401
    except Broken:
        return stored.name in Path("serve.log").read_text()


def reopen_state(case):
    unpack(case)
    (ending, flags), port = STATE_CASES[case], old.free_port()
    kept, stored = json.loads(Path("kept.json").read_text()), STATES / f"serve-{port}{ending}"
    # The same directory, had the server been started on this port.
    (STATES / f"serve-{kept['port']}{ending}").rename(stored)
    (stored / "auth-required").write_text(str(port))
    (other_flags,) = (flags for other, (_, flags) in STATE_CASES.items() if other != case)
    found, key = {"stays_closed": stays_closed(port, other_flags, stored)}, kept["keys"]["acme"]
    with plain_serve(port, *flags) as url:
        refused = {"no key": "none", "deleted": kept["keys"]["deleted"]}
        found["refused"] = {name: old.respond(url, "Hello", other).get("status") for name, other in refused.items()}
        found["answer"] = answer(url, 70, key=key)
        found["response"] = call(f"{url}/v1/responses/{kept['response']}", key=key)
        found |= {"tenants": tenants(), "settings": settings(), "pins": millctl("cache", "pins")["pins"]}
    return found


def chat_cluster(name, *more):
    greedy = ["--override-generation-config", json.dumps({"temperature": 0})]
    return old.serve(name, CHAT_MODEL, "--served-model-name", "m", *old.F32, *CONTEXT, *greedy, *more)


def reopen_responses(case):
    unpack(case)
    kept, found = json.loads(Path("kept.json").read_text()), {}
    with chat_cluster(case) as url:
        # Counting sweeps the store, so whatever a sweep would delete is gone after it.
        counts = {tenant: millctl("tenants", "responses", tenant) for tenant in ("default", "acme")}
        found["counts"] = {tenant: count["responses"] for tenant, count in counts.items()}
        for name, stored in kept["ids"].items():
            key = kept["key"] if name in ("acme", "pruned") else "none"
            reply = old.respond(url, "Go on.", key, previous_response_id=stored, store=False)
            found[name] = {
                "object": call(f"{url}/v1/responses/{stored}", key=key),
                "items": call(f"{url}/v1/responses/{stored}/input_items?order=asc", key=key),
                "continued": reply["usage"]["input_tokens"] if "usage" in reply else reply,
            }
        millctl("tenants", "prune-responses", "default", "--older-than", "10d")
        found["after_pruning"] = millctl("tenants", "responses", "default")["responses"]
    return found


def reopen_hub(case):
    """`both` has a plain Q4_K_M that was not downloaded, and `one` has none. Only the stored listings say so."""

    def offline(model):
        with contextlib.suppress(Broken):
            return re.search(r"[\w-]+\.gguf", run("millctl", "model", "pull", model, "--no-check", "-o", "json"))[0]
        return None

    unpack(case)
    found = {model: offline(model) for model in ("org/both:Q4_K_M", "org/both:UD-Q4_K_M", "org/one:Q4_K_M")}
    listed = millctl("model", "list")
    return {**found, "listed": sorted(model["name"] for model in listed["models"])}


def write_moe():
    header, size = {}, 0
    for name, shape in MOE_SHAPES.items():
        start, size = size, size + 4 * math.prod(shape)
        header[f"model.{name}.weight"] = {"dtype": "F32", "shape": shape, "data_offsets": [start, size]}
    text = json.dumps(header).encode().ljust(2048)
    values = struct.pack("<61f", *(at / 64 for at in range(-30, 31)))
    Path("model").mkdir()
    Path("model/config.json").write_text(json.dumps(MOE_CONFIG))
    weights = (values * (size // len(values) + 1))[:size]
    Path("model/model.safetensors").write_bytes(struct.pack("<Q", len(text)) + text + weights)


def fingerprint(name):
    with coordinator(name, name):
        status = run("millctl", "cluster", "status", "-o", "json", codes=old.DEGRADED)
    return json.loads(status)["models"][0]["fingerprint"]


def reopen_digests(case):
    """A key has the file's inode, so the stored entry never matches. Neither it nor a new one may change a digest."""
    unpack(case)
    write_moe()
    time.sleep(2.5)
    found = {name: fingerprint(name) for name in ("first", "again")}
    weights = Path("model/model.safetensors")
    before = weights.stat()
    with weights.open("r+b") as file:
        file.seek(before.st_size // 2)
        file.write(bytes(8))
    os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    time.sleep(2.5)
    return {**found, "changed_in_place": fingerprint("changed")}


def simulate(trace, out, *more):
    run("millload", "simulate", trace, *more, "-o", out)
    return json.loads(Path(out, "result.json").read_text())


def meaning(trace):
    """What a trace asks for. How fast a later version serves it may change."""
    result = simulate(trace, f"{trace}.result", *TRACES[trace])
    rows = [json.loads(line) for line in Path(f"{trace}.result/requests.jsonl").read_text().splitlines()]
    sums = {field: sum(row[field] for row in rows) for field in ("prompt_tokens", "output_tokens", "due_ns")}
    return {"requests": len(rows), **sums, "reuse": result["reuse"]["infinite"]}


def reopen_load(case):
    """A stored result must give the same report again."""
    unpack(case)
    found = {"traces": {trace: meaning(trace) for trace in TRACES}, "reports": {}}
    run("millload", "plan", "verify", "plan.jsonl")
    for folder in ("ran", "simulated"):
        run("millload", "report", folder, "--plan", "plan.jsonl", "-o", f"{folder}-again")
        stored, again = (json.loads(Path(name, "result.json").read_text()) for name in (folder, f"{folder}-again"))
        found["reports"][folder] = list(old.differences(stored, again, folder))
        run("millload", "compare", folder, f"{folder}-again")
    return found


CASES = {
    **dict.fromkeys(KV_CASES, reopen_kv),
    **dict.fromkeys(STATE_CASES, reopen_state),
    "responses": reopen_responses,
    "hub": reopen_hub,
    "digests": reopen_digests,
    "load": reopen_load,
}


@contextlib.contextmanager
def scratch():
    """The folder is also the home directory, so the default places of state and caches are in it."""
    with old.scratch():
        os.environ["HOME"] = os.getcwd()
        for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME", "MILLRACE_DIR", "MILLCTL_CONTEXT"):
            os.environ.pop(name, None)
        yield


if __name__ == "__main__":
    sys.exit(old.main(__doc__, FIXTURE, CASES, scratch))
