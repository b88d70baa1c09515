"""Do today's binaries read what commit f74ae7f (0.4.0) stored, and offer the names that it added?

Run from the project's root, with the binaries in target/release or MILLRACE_BIN. README.md describes the cases.
"""

import argparse
import contextlib
import importlib.util
import json
import math
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
import zlib
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent
EARLIER = FIXTURE.parent / "4dc7b19"


def load(path):
    sys.dont_write_bytecode = True
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


old = load(EARLIER / "test_release.py")
Broken, call, get, paths, run, until = old.Broken, old.call, old.get, old.paths, old.run, old.until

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
# A node computes a prefix if reading it looks too slow, as on a disk that other tests keep busy. So cases that count
# cached tokens run in memory.
TMPFS = "/dev/shm"
CHAT_MODEL = ["tiny-granite4", "byte-tokenizer"]
STATES = Path(".local/state/millrace")
# What follows `serve-PORT` in the directory's name, and the flags that lead to it.
STATE_CASES = {
    "state": ("", ["--host", "127.0.0.1"]),
    "state-replicas": ("-127.0.0.2-3-coordinators", ["--host", "127.0.0.2", "--coordinators", "3"]),
}
# Values of 2 KiB or more are objects of their own.
INSTRUCTIONS = "Keep the Mühle turning. " * 90
TOOLS = [{**old.TOOL, "description": "The level of the water. " * 90}]
DAY_S = 86_400
SESSION = {
    "block_size": 64,
    "requests": [
        {"t": 0, "in": 200, "out": 8, "hash_ids": [1, 2, 3], "api_time": 1},
        {"t": 2, "requests": [{"t": 0.5, "in": 130, "out": 4, "hash_ids": [1, 7]}]},
        {"t": 5, "in": 330, "out": 8, "hash_ids": [1, 2, 3, 4, 5], "api_time": 1},
    ],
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
# These have a series only during a fault, so they are looked for in the alerts.
FAULT_METRICS = [
    "millrace_node_engine_stalled_seconds",
    "millrace_node_engine_slowdown",
    "millrace_node_unreached_receivers",
    "millrace_model_slo_unmeetable",
]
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


def pack(name, *kept):
    """Archives files and links without their owner, and without the scratch folder's name."""
    with tarfile.open(FIXTURE / f"{name}.tar.gz", "w:gz") as archive:
        for path in files(*kept):
            if path.suffix == ".json" and os.getcwdb() in (data := path.read_bytes()):
                path.write_bytes(data.replace(os.getcwdb(), old.HERE.encode()))
            archive.add(path, filter=without_owner)


def without_owner(member):
    member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", int(member.mtime)
    return member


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


def completion(url, length, *forks, key="none", **more):
    def token(at):
        shift = 7 * sum(at >= fork for fork in forks) + (forks[0] if at in forks else 0)
        return 3 + (at + shift) % 29 * 37 % 59

    body = {"model": "m", "prompt": list(map(token, range(length))), "max_tokens": 12, "temperature": 0}
    return json.loads(get(url + "/v1/completions", {**body, "ignore_eos": True, "return_token_ids": True, **more}, key))


def answer(url, *prompt, key="none"):
    reply = completion(url, *prompt, key=key)
    return {"ids": reply["choices"][0]["token_ids"], "cached": reply["usage"]["prompt_tokens_details"]["cached_tokens"]}


@contextlib.contextmanager
def coordinator(name, folder, *more):
    """Gives the API's address and that for nodes."""
    if not Path("pki").exists():
        run("millctl", "certs", "init", "--cluster", "local", "--dir", "pki")
        for role, holder in (("coordinator", "coordinator-1"), ("decode", "decode-1"), ("admin", "operator")):
            run("millctl", "certs", "issue", "--dir", "pki", "--role", role, "--name", holder)
    address, http = (f"127.0.0.1:{old.free_port()}" for _ in range(2))
    own = f"--id 1 --name coordinator-1 --certs pki/coordinator-1 --cluster local --dir {folder} --shutdown-delay 0"
    own += f" --listen {address} --peers 1={address} --http {http} --model {old.HERE}/model --model-name m"
    with old.started(name, *own.split(), *more, program="coordinator"):
        yield f"http://{http}", address


def is_ready(url):
    with contextlib.suppress(OSError):
        return get(url + "/readyz") is not None
    return False


@contextlib.contextmanager
def kv_cluster(case):
    """Gives the API's address, and a function for the node's metrics. Only a node's own flags name several drives."""
    model, flags, *_ = KV_CASES[case]
    flags = ["--kv-blocks", "512", *old.F32, *CONTEXT, *flags]
    if "--kv-extra-disk" not in flags:
        with old.serve(case, [model], "--served-model-name", "m", *flags) as url:
            yield url, lambda: old.node_metrics(f"{case}.log")
        return
    copy_model([model])
    with coordinator("coordinator", "run/coordinator-1", *old.F32, *CONTEXT, *BF16) as (url, address):
        health = f"127.0.0.1:{old.free_port()}"
        own = f"--name decode-1 --cluster local --certs pki/decode-1 --model {old.HERE}/model --device cpu --threads 1"
        own += f" --coordinators 1={address} --listen 127.0.0.1:0 --health {health}"
        with old.started(case, *own.split(), *flags, program="decode-node"):
            until("the node is ready", lambda: is_ready(url) and is_ready(f"http://{health}"))
            yield url, lambda: get(f"http://{health}/metrics")


def store_kv(case):
    with kv_cluster(case) as (url, _):
        for prompt in KV_CASES[case][2]:
            answer(url, *prompt)
            time.sleep(1)  # stores run behind the engine
    if case == "drives" and not all(list(Path(f"drive-{at}").rglob("*.kv")) for at in range(3)):
        raise Broken("a drive has no run; record this case again")
    pack(case, "run/coordinator-1", "run/kv", "shared", "drive-0", "drive-1", "drive-2")


def reopen_kv(case):
    """Only the release's own files are looked at. What a later version adds is its own matter."""
    unpack(case)
    stored, asked = [path for path in files(".") if path.suffix in (".kv", ".run")], KV_CASES[case][3]
    with kv_cluster(case) as (url, node_metrics):
        found = {"answers": [answer(url, *prompt) for prompt in asked]}
        if "--speculative-config" in KV_CASES[case][1]:
            # Only the drafts show a head's lost records, and only after a prompt as short as those it was trained on.
            found["accepted"] = completion(url, *asked[-1], millrace_timings=True)["millrace"]["accepted_draft_tokens"]
        tokens = sum(len(one["ids"]) for one in found["answers"])
        until("the node counts the tokens", lambda: old.total(node_metrics(), "vllm:generation_tokens_total") >= tokens)
        text = node_metrics()
    found["deleted"] = sum(not path.exists() for path in stored)
    found["tier_errors"] = old.total(text, "millrace_node_tier_errors_total")
    return found, old.metrics(text)


def plain_serve(port, *more):
    """Without --dir."""
    copy_model(CHAT_MODEL)
    own = f"--port {port} --served-model-name m --device cpu --threads 1 --kv-blocks 128"
    return old.started("serve", "serve", f"{old.HERE}/model", *own.split(), *old.F32, *old.DISK, *more)


def new_key(*words):
    return re.search(r"mlr-[\w-]+", json.dumps(millctl("tenants", *words)))[0]


def store_state(case):
    port = old.free_port()
    with plain_serve(port, *STATE_CASES[case][1]) as url:
        keys = {"acme": new_key("create", "acme", "--weight", "3", "--running-max", "7", "--kv-quota", "8MiB")}
        keys["deleted"] = new_key("create", "deleted")
        millctl("tenants", "delete", "deleted", "--yes")
        millctl("config", "set", "auth.required=true", "route.tie_percent=7")
        millctl("cache", "pin", "--tokens", ",".join(map(str, range(3, 40))), "--tenant", "acme", "--label", "agent")
        answer(url, 70, key=keys["acme"])
        response = old.respond(url, "Name a river.", keys["acme"])["id"]
        until("the directory says that keys are required", lambda: list(STATES.glob("*/auth-required")))
    Path("kept.json").write_text(json.dumps({"port": port, "keys": keys, "response": response}))
    (state,) = STATES.glob("serve-*")
    shutil.rmtree(state / "logs")
    pack(case, state, "kept.json")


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
        fields = ("weight", "running_max", "kv_quota_bytes", "api_keys")
        tenants = millctl("tenants", "list")["tenants"]
        found["tenants"] = {tenant["name"]: {field: tenant[field] for field in fields} for tenant in tenants}
        found["settings"] = {change["key"]: change["new"] for change in millctl("config", "diff")["changes"]}
        found["pins"] = [[pin["tenant"], pin["label"], pin["blocks"]] for pin in millctl("cache", "pins")["pins"]]
    return found, set()


def chat_cluster(name, *more):
    greedy = ["--override-generation-config", json.dumps({"temperature": 0})]
    return old.serve(name, CHAT_MODEL, "--served-model-name", "m", *old.F32, *CONTEXT, *greedy, *more)


def store_responses(case):
    def let_days_pass(days):
        for path in files("run/responses"):
            os.utime(path, (path.stat().st_mtime - days * DAY_S,) * 2)

    with chat_cluster(case) as url:
        key, ids = new_key("create", "acme"), {}
        ids["pruned"] = old.respond(url, "Forget this.", key)["id"]
        millctl("tenants", "prune-responses", "acme", "--all")
        # The first turn ends up older than --response-ttl. Only the second keeps it and its tools.
        ids["first"] = old.respond(url, "How high?", tools=[*TOOLS, {**old.TOOL, "name": "flow"}])["id"]
        let_days_pass(20)
        ids["second"] = old.respond(url, "And now?", previous_response_id=ids["first"], tools=TOOLS)["id"]
        let_days_pass(20)
        ids["both"] = old.respond(url, old.TOOL_ITEMS, tools=TOOLS, instructions=INSTRUCTIONS)["id"]
        ids["deleted"] = old.respond(url, "Not this.", tools=TOOLS, instructions=INSTRUCTIONS)["id"]
        delete = urllib.request.Request(f"{url}/v1/responses/{ids['deleted']}", method="DELETE")
        old.OPENER.open(delete, timeout=old.WAIT_S).close()
        ids["acme"] = old.respond(url, "Only for acme.", key, tools=TOOLS)["id"]
    Path("kept.json").write_text(json.dumps({"key": key, "ids": ids}))
    pack(case, "run/coordinator-1", "run/responses", "kept.json")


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
        pruned = millctl("tenants", "prune-responses", "default", "--older-than", "10d")
        found["after_pruning"] = millctl("tenants", "responses", "default")["responses"]
    return found, {*paths(counts["acme"], "tenants responses"), *paths(pruned, "tenants prune-responses")}


def store_hub(case):
    """`both` has a plain Q4_K_M that was not downloaded, and `one` has none. Only the stored listings say so."""
    hub = load(old.PROJECT / "deploy/mock_hub.py").Hub("127.0.0.1", "token")
    hub.repositories["org/both"] = {"x-Q4_K_M.gguf": b"plain", "x-UD-Q4_K_M.gguf": b"variant"}
    hub.repositories["org/one"] = {"x-UD-Q4_K_M.gguf": b"variant"}
    del os.environ["HF_HUB_OFFLINE"]
    with contextlib.closing(hub):
        for model in ("org/both:UD-Q4_K_M", "org/one:Q4_K_M"):
            run("millctl", "model", "pull", model, "--no-check", "--endpoint", hub.url, "--token", "token")
    pack(case, "hub")


def reopen_hub(case):
    def offline(model):
        with contextlib.suppress(Broken):
            return re.search(r"[\w-]+\.gguf", run("millctl", "model", "pull", model, "--no-check", "-o", "json"))[0]
        return None

    unpack(case)
    found = {model: offline(model) for model in ("org/both:Q4_K_M", "org/both:UD-Q4_K_M", "org/one:Q4_K_M")}
    listed = millctl("model", "list")
    return {**found, "listed": sorted(model["name"] for model in listed["models"])}, set(paths(listed, "model list"))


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
    with coordinator(name, name) as (_, address):
        run("millctl", "context", "add", name, "--certs", "pki/operator", "--coordinators", f"1={address}", "--use")
        # Without nodes the exit code says "degraded".
        command = [old.BINARIES / "millctl", "cluster", "status", "-o", "json"]
        status = subprocess.run(command, capture_output=True, timeout=old.WAIT_S, check=False)
    return json.loads(status.stdout)["models"][0]["fingerprint"]


def store_digests(case):
    write_moe()
    time.sleep(2.5)  # the digest of a newer file is not cached
    fingerprint("first")
    if not files(".cache/millrace/digests"):
        raise Broken("no digest was cached")
    pack(case, ".cache")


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
    return {**found, "changed_in_place": fingerprint("changed")}, set()


@contextlib.contextmanager
def recording(trace):
    """Gives a list that afterwards has the command's JSON."""
    command, printed = [old.BINARIES / "millctl", "cache", "record", trace, "-o", "json"], []
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            until("the recording begins", lambda: Path(trace).exists() or process.poll() is not None)
            yield printed
        finally:
            process.send_signal(signal.SIGINT)
        printed.append(json.loads(process.communicate(timeout=old.WAIT_S)[0]))


def simulate(trace, out, *more):
    run("millload", "simulate", trace, *more, "-o", out)
    return json.loads(Path(out, "result.json").read_text())


def meaning(trace):
    """What a trace asks for. How fast a later version serves it may change."""
    result = simulate(trace, f"{trace}.result", *TRACES[trace])
    rows = [json.loads(line) for line in Path(f"{trace}.result/requests.jsonl").read_text().splitlines()]
    sums = {field: sum(row[field] for row in rows) for field in ("prompt_tokens", "output_tokens", "due_ns")}
    return {"requests": len(rows), **sums, "reuse": result["reuse"]["infinite"]}


def store_load(case):
    Path("sessions").mkdir()
    for name in ("a", "b"):
        Path(f"sessions/{name}.json").write_text(json.dumps(SESSION))
    for trace in list(TRACES)[2:]:
        shutil.copy(old.DATA / "traces" / trace, trace)
    with chat_cluster(case) as url:
        with recording("recorded.jsonl"):
            for prompt in ((600,), (1100,), (700, 550), (40, 0)):
                completion(url, *prompt)
        run("millload", "plan", "-o", "plan.jsonl", "trace", "sessions", "--by-session", "--vocabulary", "3..290")
        run("millload", "run", "plan.jsonl", "--url", url, "--allow-lag", "-o", "ran")
    simulate("plan.jsonl", "simulated")
    results = [f"{folder}/{name}" for folder in ("ran", "simulated") for name in ("result.json", "requests.jsonl")]
    pack(case, *TRACES, "plan.jsonl", *results)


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
    return found, set(paths(simulate("plan.jsonl", "today", "--kv-disk-size", "1GiB"), "result"))


def chat(url, system, *turns, **more):
    messages = [{"role": "system", "content": system * 4}]
    messages += [{"role": ("user", "assistant")[at % 2], "content": turn * 4} for at, turn in enumerate(turns)]
    body = {"model": "m", "messages": messages, "max_tokens": 1, "millrace_timings": True, **more}
    Path("body.json").write_text(json.dumps(body))
    return json.loads(get(url + "/v1/chat/completions", body))


def misses(url):
    """Each request differs from the one before in one way."""
    turns = ["Name a river. ", "The Rhine. ", "How long is it? "]
    tool = {"type": "function", "function": {"name": "level"}}
    replies = {"first": chat(url, "Be brief. ", *turns), "system": chat(url, "Be exact. ", *turns)}
    turns[1] = "The Danube. "
    replies["message"] = chat(url, "Be exact. ", *turns)
    replies["tools"] = chat(url, "Be exact. ", *turns, tools=[tool])
    replies["salt"] = chat(url, "Be exact. ", *turns, tools=[tool], cache_salt="pepper")
    replies["logprobs"] = chat(url, "Be exact. ", *turns, tools=[tool], cache_salt="pepper", prompt_logprobs=0)
    millctl("cache", "evict", "--all")
    until("the index is empty", lambda: not millctl("cache", "stat")["blocks"])
    replies["evicted"] = chat(url, "Be exact. ", *turns, tools=[tool], cache_salt="pepper")
    return replies


def diagnostics(url):
    def message(system, previous, **more):
        body = {"model": "m", "system": system * 4, "messages": [{"role": "user", "content": "Is the wheel turning?"}]}
        body.update(max_tokens=1, diagnostics={"previous_message_id": previous}, **more)
        return call(url + "/v1/messages", body)

    def response(text, previous, **more):
        return old.respond(url, text * 4, prompt_cache_options={"comparison_response_id": previous}, **more)

    first, tool = message("You are a miller. ", None)["id"], {"name": "level", "input_schema": {"type": "object"}}
    messages = {
        "same": message("You are a miller. ", first),
        "system": message("You are a weaver. ", first),
        "tools": message("You are a miller. ", first, tools=[tool]),
        "unknown": message("You are a miller. ", "msg_0"),
    }
    first = old.respond(url, "What turns the wheel? " * 4)["id"]
    responses = {
        "same": response("What turns the wheel? ", first),
        "input": response("Who owns the mill? ", first),
        "tools": response("What turns the wheel? ", first, tools=[old.TOOL]),
        "unknown": response("What turns the wheel? ", "resp_0"),
    }
    return {
        "/v1/messages": {name: reply["diagnostics"] for name, reply in messages.items()},
        "/v1/responses": {name: reply["prompt_cache_diagnostics"] for name, reply in responses.items()},
    }


def new_requests(url):
    counted = call(url + "/v1/responses/input_tokens", {"model": "m", "input": "Hello"})
    warmed = {"model": "m", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 0}
    long = [{"role": "user", "content": "Water. " * 20}] * 8
    agent = [{"type": "agent_message", "content": [{"type": "input_text", "text": "Hello"}]}]
    return {
        "input_tokens": counted,
        "max_tokens 0": call(url + "/v1/messages", warmed)["content"],
        "truncation auto": "usage" in old.respond(url, long, truncation="auto"),
        "agent_message": "usage" in old.respond(url, agent),
    }


def reports(_):
    """Causes and types are values that programs branch on. The figures beside them may change."""
    with chat_cluster("node", "--listen", f"127.0.0.1:{old.free_port()}", "--max-model-len", "512") as url:
        with recording("trace.jsonl") as recorded:
            replies = misses(url)
        found, names = {"misses": {}, "requests": new_requests(url)}, set()
        for name, reply in replies.items():
            miss = reply["millrace"]["cache_miss"]
            found["misses"][name] = [miss["cause"], miss["changed"] and miss["changed"]["part"]]
            names |= set(paths(reply["millrace"], "reply millrace"))
            shown = paths(millctl("requests", "show", reply["id"]), "requests show")
            names |= {path for path in shown if ".attempts." not in path}  # those explain the router, and follow it
        for route, told in diagnostics(url).items():
            texts = {name: json.dumps(one, sort_keys=True) for name, one in told.items()}
            found[route] = {name: re.findall(r'"(?:type|reason)": "(\w+)"', text) for name, text in texts.items()}
            names |= set(paths(list(told.values()), f"diagnostics {route}"))
        for question in ("cache report", "cache lookup --request @body.json", "requests list"):
            names |= set(paths(millctl(*question.split()), question.partition(" --")[0]))
        rows = [json.loads(line) for line in Path("trace.jsonl").read_text().splitlines()]
        names |= {*paths(recorded, "cache record"), *paths(rows, "trace")} | old.offered(url)
        causes = re.findall(r'missed_tokens_total{.*cause="(\w+)"', get(url + "/metrics"))
        names |= {f"cause {cause}" for cause in causes}
    return found, names


def options(case):
    alerts = (old.PROJECT / "deploy/helm/millrace/files/alerts.yaml").read_text()
    names = {f"alert {name}" for name in re.findall(r"- alert: (\w+)", alerts)}
    return {}, old.options(case)[1] | names | {f"metric {name}" for name in FAULT_METRICS if name in alerts}


STORE = {
    **dict.fromkeys(KV_CASES, store_kv),
    **dict.fromkeys(STATE_CASES, store_state),
    "responses": store_responses,
    "hub": store_hub,
    "digests": store_digests,
    "load": store_load,
}
OBSERVE = {
    **dict.fromkeys(KV_CASES, reopen_kv),
    **dict.fromkeys(STATE_CASES, reopen_state),
    "responses": reopen_responses,
    "hub": reopen_hub,
    "digests": reopen_digests,
    "load": reopen_load,
    "reports": reports,
    "options": options,
}


@contextlib.contextmanager
def scratch(in_memory):
    """The folder is also the home directory, so the default places of state and caches are in it."""
    tempfile.tempdir = TMPFS if in_memory else None
    with old.scratch():
        os.environ["HOME"] = os.getcwd()
        # The ids are those of a CPU without this feature. With it, attention over bf16 KV rounds its queries.
        os.environ["MILLRACE_HIDE_CPU_FEATURES"] = "avx512_bf16"
        for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME", "MILLRACE_DIR", "MILLCTL_CONTEXT"):
            os.environ.pop(name, None)
        yield


def observe(case):
    with scratch(in_memory=case in KV_CASES or case in STATE_CASES):
        return OBSERVE[case](case)


def check(cases):
    released = json.loads((FIXTURE / "released.json").read_text())
    for case in cases:
        found, names = observe(case)
        if changed := list(old.differences(released[case]["found"], found, case)):
            raise Broken(f"{len(changed)} changed: {'; '.join(changed[:10])}")
        if gone := set(released[case]["names"]) - names:
            raise Broken(f"gone: {', '.join(sorted(gone))}")
    names = {name for case in cases for name in released[case]["names"]}
    return f"{len(cases)} cases and {len(names)} new names of f74ae7f are whole"


def record(cases):
    if run("millctl", "--version").split() != ["millctl", "0.4.0"]:
        raise Broken("--record needs the binaries of f74ae7f, which are version 0.4.0")
    path = FIXTURE / "released.json"
    released = json.loads(path.read_text()) if path.exists() else {}
    known = {name for case in json.loads((EARLIER / "released.json").read_text()).values() for name in case["names"]}
    for case in cases:
        if case in STORE:
            with scratch(in_memory=case in KV_CASES or case in STATE_CASES):
                STORE[case](case)
        found, names = observe(case)
        released[case] = {"found": found, "names": sorted(names - known)}
        path.write_text(json.dumps(released, indent=1) + "\n")
    return f"recorded {len(cases)} cases"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=OBSERVE, default=list(OBSERVE), metavar="CASE", help="%(choices)s")
    parser.add_argument("--skip", nargs="+", choices=OBSERVE, default=[], metavar="CASE", help="cases to leave out")
    parser.add_argument("--record", action="store_true", help="write the fixture anew; only with the released binaries")
    args = parser.parse_args()
    action = record if args.record else check
    cases = [case for case in args.only if case not in args.skip]
    failures = (Broken, OSError, EOFError, LookupError, TypeError, ValueError, tarfile.TarError, zlib.error)
    try:
        print("ok:", action(cases))
        return 0
    except (*failures, subprocess.TimeoutExpired) as error:
        print("FAILED:", f"{type(error).__name__}:", *str(error).split())
        return 1


if __name__ == "__main__":
    sys.exit(main())
