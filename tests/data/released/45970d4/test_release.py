"""Do today's binaries still read what commit 45970d4 (0.5.0) stored, and still offer the names that it added?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import argparse
import fcntl
import gzip
import importlib.util
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import time
import zlib
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent
EARLIER = [FIXTURE.parent / "4dc7b19", FIXTURE.parent / "f74ae7f"]


def load(path):
    sys.dont_write_bytecode = True
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


last = load(EARLIER[-1] / "test_release.py")
last.FIXTURE = FIXTURE  # its `unpack` now reads this folder
old, files, millctl = last.old, last.files, last.millctl
Broken, call, get, paths, run, until = old.Broken, old.call, old.get, old.paths, old.run, old.until

CONTEXT = ["--hf-overrides", json.dumps({"max_position_embeddings": 8192})]
KV_FOLDERS = ["run/coordinator-1", "run/kv", "shared"]
FORMATS = {
    "f32-file": old.F32,
    "bf16-q8_0": ["--dtype", "bf16", "--weights", "q8_0"],
    "bf16-file": ["--dtype", "bf16"],
}
# The ids of the other formats depend on the CPU.
EXACT_FORMAT = "f32-file"
# A model, flags, and each weight format with its prompt, in the order in which they first opened the storage.
FORMAT_CASES = {
    "formats-disk": ("drafts/tiny-qwen3-5-mtp", old.DISK + old.MTP + last.BF16, {"bf16-file": None, "f32-file": (67,)}),
    "formats-shared": (
        "tiny-llama-mqa",
        old.SHARED + last.BF16,
        {"bf16-file": (70, 0), "bf16-q8_0": (70, 1), "f32-file": (2100,)},
    ),
}
BREAKPOINT_CASES = {
    "breakpoints-disk": ("tiny-granite4-hybrid", old.DISK),
    "breakpoints-shared": ("tiny-gemma3-softcap", old.SHARED),
}
# Each turn is stored as a run of its own.
GAP_TURNS = [100, 200, 300, 400]
# Values of 2 KiB or more are objects of their own.
HELD = {
    "system": last.INSTRUCTIONS,
    "tools": [{"name": "level", "description": "The level of the water. " * 90, "input_schema": {"type": "object"}}],
}
TOOL_TURN = [
    {"role": "user", "content": "水位?"},
    {"role": "assistant", "content": [{"type": "tool_use", "id": "toolu_1", "name": "level", "input": {"at": 1}}]},
    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "toolu_1", "content": "3 m\nrising. " * 8}]},
]
# Longer than two blocks, so a hit that reaches into it covers the whole history.
QUESTION = {"role": "user", "content": "Go on with the story of the mill and the river."}
# In an archive, the first stands for the machine that opens it.
STORED_HOST = {"name": "this-host", "machine_id": "this-machine"}
OTHER_HOST = {"name": "other-host", "machine_id": "other-machine"}
EXIT_CONFLICT = 6
# Traces whose meaning is new, and the flags of `plan trace` for each.
TRACES = {"recorded.jsonl": [], "usage.jsonl": ["--block-tokens", "512"]}
# An id, the uncached tokens and the cached ones. The second request is logged twice.
USAGE_ROWS = [("a", 700, 0), ("b", 200, 688), ("b", 200, 688), ("c", 90, 880), ("d", 50, 320)]


def pack(case, *kept):
    """Also archives directories, because the note of a weight format is an empty one."""
    with tarfile.open(FIXTURE / f"{case}.tar.gz", "w:gz") as archive:
        for path in filter(os.path.exists, kept):
            archive.add(path, filter=last.without_owner)


def unpack(case):
    gzip.decompress((FIXTURE / f"{case}.tar.gz").read_bytes())  # tarfile stops before the checksum
    last.unpack(case)


def cluster(folders, *flags):
    return old.serve("node", folders, "--served-model-name", "m", "--kv-blocks", "1024", *CONTEXT, *flags)


def chat_cluster(model, *flags):
    template = old.DATA / "templates/drops-reasoning.jinja"
    return cluster([model, "byte-tokenizer"], *old.F32, "--chat-template", template, *flags)


def kv_files():
    return [path for path in files(*KV_FOLDERS) if path.suffix in (".kv", ".run")]


def faults(stored):
    """Only the release's own files are looked at."""
    until("the node counts", lambda: old.total(old.node_metrics("node.log"), "vllm:generation_tokens_total"))
    text = old.node_metrics("node.log")
    counts = {name: old.total(text, f"millrace_node_tier_{name}_total") for name in ("errors", "damaged_blocks")}
    return {**counts, "deleted": sum(not path.exists() for path in stored)}


def store_formats(case):
    model, flags, prompts = FORMAT_CASES[case]
    for name, prompt in prompts.items():
        with cluster([model], *flags, *FORMATS[name]) as url:
            until("the first format is noted", lambda: list(Path().rglob(f"weights/*/{next(iter(prompts))}")))
            if prompt:
                last.answer(url, *prompt)
                time.sleep(1)  # stores run behind the engine
    pack(case, *KV_FOLDERS)


def reopen_formats(case):
    """The last format comes first, so only the stored note can tell it that the usual directories are not its own."""
    unpack(case)
    model, flags, prompts = FORMAT_CASES[case]
    stored, found, first_prompt = kv_files(), {}, next(iter(prompts.values()))
    for name in filter(prompts.get, reversed(prompts)):
        with cluster([model], *flags, *FORMATS[name]) as url:
            found[name] = last.answer(url, *prompts[name]) | faults(stored)
            if name != EXACT_FORMAT:
                del found[name]["ids"]
            elif first_prompt:
                found["hit_of_another_format"] = last.answer(url, *first_prompt)["cached"]
            else:
                reply = last.completion(url, *prompts[name], millrace_timings=True)
                found["accepted"] = reply["millrace"]["accepted_draft_tokens"]
    return found, set()


def marked_chat(url, edited=None):
    """A chat whose third message has a mark. It ends with the `edited` message."""
    roles = ["system", "user", "assistant", "user", "assistant", "user"]
    messages = [{"role": role, "content": f"Part {at} of the story. " * 8} for at, role in enumerate(roles)]
    mark = {"type": "ephemeral", "ttl": "1h"}
    messages[2]["content"] = [{"type": "text", "text": messages[2]["content"], "cache_control": mark}]
    if edited:
        messages[edited:] = [QUESTION]
    body = {"model": "m", "messages": messages, "max_tokens": 8, "temperature": 0, "return_token_ids": True}
    reply = json.loads(get(url + "/v1/chat/completions", body))
    return {"ids": reply["choices"][0]["token_ids"], "cached": reply["usage"]["prompt_tokens_details"]["cached_tokens"]}


def store_breakpoints(case):
    model, flags = BREAKPOINT_CASES[case]
    with chat_cluster(model, *flags) as url:
        marked_chat(url)
        time.sleep(1)
    pack(case, *KV_FOLDERS)


def reopen_breakpoints(case):
    unpack(case)
    (model, flags), stored = BREAKPOINT_CASES[case], kv_files()
    with chat_cluster(model, *flags) as url:
        found = {place: marked_chat(url, edited) for place, edited in (("system", 1), ("mark", 3), ("question", 5))}
        return found | faults(stored), set()


def gap_cluster():
    return cluster(["tiny-llama-mqa"], *old.F32, *old.DISK, *last.BF16)


def store_repaired(case):
    """The first run gets a corrupt record, and the third is deleted. The release then fills both gaps."""
    with gap_cluster() as url:
        for length in GAP_TURNS:
            last.completion(url, length, max_tokens=1)
            time.sleep(1)
    corrupt, _, missing, _ = sorted(kv_files(), key=lambda path: path.stat().st_mtime)
    with corrupt.open("r+b") as file:
        file.seek(corrupt.stat().st_size // 2 + 1024)
        file.write(b"damage")
    missing.unlink()
    with gap_cluster() as url:
        last.completion(url, GAP_TURNS[-1], max_tokens=1)
        until("the damage is found", lambda: faults([])["damaged_blocks"])
        time.sleep(1)
    pack(case, *KV_FOLDERS)


def reopen_repaired(case):
    unpack(case)
    stored = kv_files()
    with gap_cluster() as url:
        found = last.answer(url, GAP_TURNS[-1] + 1) | faults(stored)
        return found, old.metrics(old.node_metrics("node.log"))


def message(url, messages, key="none", route="", **more):
    body = {"model": "m", "messages": messages, "max_tokens": 2, "temperature": 0, **more}
    return call(f"{url}/v1/messages{route}", body, key)


def after(turn):
    return {"type": "continue", "previous_message_id": turn["id"]}


def store_threads(case):
    def send(messages, before=None, key="none", **held):
        """Gives the reply's id, and the fields of a request that has the whole history."""
        reply = message(url, messages, key, thread=after(before) if before else {"type": "create"}, **held)
        history = [
            *(before["messages"] if before else []),
            *messages,
            {"role": "assistant", "content": reply["content"]},
        ]
        return {"id": reply["id"], "key": key, "messages": history, "held": before["held"] if before else held}

    def let_days_pass(days):
        for path in files("run/responses"):
            os.utime(path, (path.stat().st_mtime - days * last.DAY_S,) * 2)

    with chat_cluster("tiny-granite4") as url:
        # The first turn ends up older than --response-ttl. Only the second keeps it.
        turns = {"first": send(TOOL_TURN, **HELD)}
        let_days_pass(20)
        turns["second"] = send([{"role": "user", "content": "And now?"}], turns["first"])
        let_days_pass(20)
        for turn in range(old.CHAIN):
            turns["long"] = send([{"role": "user", "content": str(turn)}], turns.get("long"))
            if turn == 1:
                turns["branch"] = send([{"role": "user", "content": "Another way."}], turns["long"])
        turns["acme"] = send(TOOL_TURN[:1], key=last.new_key("create", "acme"), system="Only for acme.")
    Path("kept.json").write_text(json.dumps(turns))
    pack(case, "run/coordinator-1", "run/responses", "kept.json")


def gives_whole_history(url, turn):
    """The two prompts are equal if they have one length and the second hits the first."""
    whole = message(url, [*turn["messages"], QUESTION], turn["key"], **turn["held"])
    continued = message(url, [QUESTION], turn["key"], thread=after(turn))
    if "usage" not in continued:
        return continued
    parts = ("input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")
    expected, tokens = (sum(reply["usage"][part] for part in parts) for reply in (whole, continued))
    return tokens == expected and tokens - continued["usage"]["cache_read_input_tokens"] < len(QUESTION["content"])


def reopen_threads(case):
    unpack(case)
    turns = json.loads(Path("kept.json").read_text())
    with chat_cluster("tiny-granite4") as url:
        # Counting sweeps the store, so whatever a sweep would delete is gone after it.
        found = {"counts": {name: millctl("tenants", "responses", name)["responses"] for name in ("default", "acme")}}
        found["whole"] = {name: gives_whole_history(url, turn) for name, turn in turns.items()}
        found["other_tenant"] = message(url, [QUESTION], thread=after(turns["acme"]))
        found["as_response"] = call(f"{url}/v1/responses/{turns['long']['id'].replace('msg_', 'resp_')}")
    return found, set()


def this_host():
    machine_id = Path("/etc/machine-id")
    name = re.sub(r"[^\w.-]", "_", socket.gethostname(), flags=re.ASCII)
    return {"name": name, "machine_id": machine_id.read_text().strip() if machine_id.exists() else ""}


def move_state(source, target):
    """Rewrites the state as it would be on another host, in another folder and on other ports."""

    def moved(text):
        text = text.replace(source["folder"], target["folder"]).replace(f"@{source['name']}", f"@{target['name']}")
        for field, key in (("host", "name"), ("name", "name"), ("machine_id", "machine_id")):
            text = text.replace(f'"{field}":"{source[key]}"', f'"{field}":"{target[key]}"')
        ports = {str(port): str(target["ports"][name]) for name, port in source["ports"].items()}
        return re.sub(r"\b\d{5}\b", lambda number: ports.get(number[0], number[0]), text)

    for path in files(last.STATES):
        if path.suffix == ".json" or path.name == "auth-required" or path.parent.name == "owners":
            path.write_text(moved(path.read_text()))
    for path in [*last.STATES.glob("ports/*"), *last.STATES.glob("serve-*")]:
        path.rename(path.with_name(moved(path.name)))


def this_place(taken=()):
    """A port for each way in which the last server on it can have treated keys."""
    ports = set()
    while len(ports) < 3:
        ports |= {old.free_port()} - set(taken)
    return {**this_host(), "folder": os.getcwd(), "ports": dict(zip(("setting", "flag", "opened"), ports))}


def serve_on(port, *flags):
    return last.plain_serve(port, "--host", "127.0.0.1", *flags)


def owner_record(folder, host):
    """The lock record of the server that runs in `folder`, as an earlier boot of `host` would have left it."""
    (path,) = folder.glob("owners/*")
    line, _, heartbeats = path.read_text().partition("\n")
    owner = {**json.loads(line), "host": host, "boot_id": "earlier-boot"}
    return path, json.dumps(owner, separators=(",", ":")) + "\n" + heartbeats


def store_state(case):
    place = this_place()
    ports = place["ports"]
    for name in ("flag", "opened"):
        with serve_on(ports[name], "--temporary-state" if name == "opened" else "--dir=keyed", "--api-key", "secret"):
            pass
    with serve_on(ports["opened"], "--allow-unauthenticated"):
        pass
    # Another machine holds the usual directory, so this one makes its own.
    usual = last.STATES / f"serve-{ports['setting']}"
    with serve_on(ports["setting"]):
        last.new_key("create", "elsewhere")
        foreign, text = owner_record(usual, OTHER_HOST)
    foreign.write_text(text)
    (usual / "host.json").write_text(json.dumps(OTHER_HOST))
    with (usual / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with serve_on(ports["setting"]) as url:
            key = last.new_key("create", "acme")
            millctl("config", "set", "auth.required=true", "cache.pause_prefill=false")
            millctl(
                "cache", "pin", "--tokens", ",".join(map(str, range(3, 40))), "--tenant", "acme", "--label", "agent"
            )
            last.answer(url, 70, key=key)
            run("millctl", "snapshot", "save", "state.mr")
            own, text = owner_record(Path(f"{usual}@{place['name']}"), this_host())
    foreign.unlink()
    own.write_text(text)
    for logs in last.STATES.glob("*/logs"):
        shutil.rmtree(logs)
    stored = {**STORED_HOST, "folder": old.HERE, "ports": ports}
    move_state(place, stored)
    Path("kept.json").write_text(json.dumps({"place": stored, "key": key}))
    pack(case, last.STATES, "state.mr", "kept.json")


def is_closed(port, *flags):
    """Whether a start without keys is refused."""
    own = f"serve model --host 127.0.0.1 --port {port} --device cpu --threads 1 --kv-blocks 128"
    command = [old.BINARIES / "millctl", *own.split(), *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        if process.stdout.readline():
            process.terminate()
    if process.returncode not in (0, EXIT_CONFLICT):
        raise Broken(f"`millctl {own}` ends with {process.returncode}")
    return process.returncode == EXIT_CONFLICT


def policy():
    return {
        "tenants": sorted(tenant["name"] for tenant in millctl("tenants", "list")["tenants"]),
        "settings": {change["key"]: change["new"] for change in millctl("config", "diff")["changes"]},
        "pins": [pin["label"] for pin in millctl("cache", "pins")["pins"]],
    }


def reopen_state(case):
    unpack(case)
    last.copy_model(last.CHAT_MODEL)
    kept = json.loads(Path("kept.json").read_text())
    place = this_place(kept["place"]["ports"].values())
    move_state(kept["place"], place)
    listed = millctl("state", "list")
    found = {"listed": sorted(state["auth_required"] for state in listed["states"])}
    with serve_on(place["ports"]["setting"]) as url:
        found |= {"log": policy(), "no_key": old.respond(url, "Hello").get("status")}
        found["answer"] = last.answer(url, 70, key=kept["key"])
    # That start has replaced its port's record, so the records are tried on a new copy.
    shutil.rmtree(last.STATES)
    unpack(case)
    move_state(kept["place"], place)
    for owners in last.STATES.glob("*/owners"):
        shutil.rmtree(owners)
    found["closed"] = {name: is_closed(port, "--temporary-state") for name, port in place["ports"].items()}
    shutil.rmtree(last.STATES)
    run("millctl", "snapshot", "restore", "state.mr", "--dir", "run/coordinator-1", "--id", "1", "--members", "1")
    with serve_on(old.free_port(), "--dir", "run"):
        found["snapshot"] = policy()
    return found, set(paths(listed, "state list"))


def reopen_model(_):
    """The model's path stays, so only the fingerprint in `model.json` can show that the model has changed."""
    found = {}
    for name, flags in (("same model", []), ("other model", CONTEXT)):
        unpack("state")
        stored = json.loads(Path("kept.json").read_text())["place"]
        place = this_place(stored["ports"].values())
        move_state(stored, place)
        with serve_on(place["ports"]["setting"], *flags):
            found[name] = {"pin is unused": "made for another model" in Path("serve.log").read_text()}
        shutil.rmtree(last.STATES)
    return found, set()


def store_load(case):
    with open("usage.jsonl", "w") as log:
        for at, (name, new, cached) in enumerate(USAGE_ROWS):
            usage = {"input_tokens": new, "cache_read_input_tokens": cached, "output_tokens": 8}
            row = {"type": "assistant", "timestamp": f"2026-01-05T10:00:0{at}Z", "sessionId": "s"}
            print(json.dumps({**row, "message": {"id": name, "usage": usage}}), file=log)
    Path("session.json").write_text(json.dumps(last.SESSION))
    with chat_cluster("tiny-granite4", "--block-size", "32") as url:
        with last.recording("recorded.jsonl"):
            for prompt in ((300,), (1100,), (700, 170), (40, 0)):
                last.completion(url, *prompt)
                time.sleep(1)
        words = "plan -o session.plan trace session.json --by-session --vocabulary 3..290"
        run("millload", *words.split())
        run("millload", "run", "session.plan", "--url", url, "--allow-lag", "-o", "ran")
    for trace, flags in TRACES.items():
        run("millload", "plan", "-o", f"{trace}.plan", "trace", trace, *flags)
    pack(case, *TRACES, *Path().glob("*.plan"), "session.json", "ran/result.json", "ran/requests.jsonl")


def meaning(file):
    """What a trace or a plan asks for. Its requests come one after another, so their hits show the block size."""
    result = last.simulate(file, f"{file}.result", "--prefill", "0", "--decode", "1")
    rows = [json.loads(line) for line in Path(f"{file}.result/requests.jsonl").read_text().splitlines()]
    lengths = [[row["prompt_tokens"], row["output_tokens"]] for row in rows]
    return {
        "lengths": lengths,
        "reuse": result["reuse"]["infinite"],
        "cached": sum(row["cached_tokens"] for row in rows),
    }


def reopen_load(case):
    unpack(case)
    found = {file: meaning(file) for trace in TRACES for file in (trace, f"{trace}.plan")}
    for trace in TRACES:
        run("millload", "plan", "verify", f"{trace}.plan", "--against", trace)
    run("millload", "report", "ran", "--plan", "session.plan", "-o", "again")
    stored, again = (json.loads(Path(name, "result.json").read_text()) for name in ("ran", "again"))
    found["report"] = list(old.differences(stored, again, "result"))
    sizing = "--slo ttft=5s,tpot=200ms --sessions 2 --devices 1 --prices gpu=2/hour,host=3/GiB/month --requests-max 50"
    run("millload", "size", "session.json", *sizing.split(), "--kv-disk-size", "0", "-j", "1")
    size = json.loads(Path("sizing/size.json").read_text())
    return found, {*paths(again["sessions"], "result.sessions"), *paths(size, "size --sessions")}


def new_requests(url):
    """Gives each reply."""
    uses = {"type": "tool_uses", "value": 0}
    cleared = {"context_management": {"edits": [{"type": "clear_tool_uses_20250919", "trigger": uses, "keep": uses}]}}
    document = {"type": "document", "title": "Mill", "source": {"type": "content", "content": "It turns."}}
    return {
        "no model": call(url + "/v1/completions", {"prompt": "Hello", "max_tokens": 1}),
        "clear_tool_uses": message(url, TOOL_TURN, **cleared),
        "count_tokens": message(url, TOOL_TURN, route="/count_tokens", **cleared),
        "document": message(url, [{"role": "user", "content": [document]}]),
        "reasoning": old.respond(url, "Hello", reasoning={"context": "current_turn"}),
        "compaction": old.respond(url, "Hello", context_management=[{"type": "compaction", "compact_threshold": 1000}]),
    }


def reports(_):
    """Causes are values that programs branch on. The figures and the advice beside them may change."""
    with chat_cluster("tiny-granite4", "--listen", f"127.0.0.1:{old.free_port()}") as url:
        with last.recording("trace.jsonl"):
            replies = [last.chat(url, system, "Name a river. " * 8) for system in ("Be brief. ", "Be exact. ")]
        names = set(paths([reply["millrace"] for reply in replies], "reply millrace"))
        names |= set(paths([json.loads(line) for line in Path("trace.jsonl").read_text().splitlines()], "trace"))
        until("the node reports its cache", lambda: "millrace_working_set_limit_tokens" in get(url + "/metrics"))
        for question in ("cache report --period 1h --gpu-price 2", "cache lookup --request @body.json"):
            names |= set(paths(millctl(*question.split()), question.partition(" --")[0]))
        names |= set(paths(millctl("route", "explain", "--request", "@body.json")["nodes"], "route explain.nodes"))
        served = new_requests(url)
        names |= set(paths(served["clear_tool_uses"]["context_management"], "reply /v1/messages.context_management"))
        names |= set(paths(served["count_tokens"], "reply /v1/messages/count_tokens"))
        names |= set(paths(served["reasoning"]["reasoning"], "reply /v1/responses.reasoning")) | old.offered(url)
        causes = re.findall(r'missed_tokens_total{.*cause="(\w+)"', get(url + "/metrics"))
    found = {"served": {name: "code" not in reply for name, reply in served.items()}}
    return found, names | {f"cause {cause}" for cause in causes}


def options(case):
    schema = (old.PROJECT / "deploy/helm/millrace/values.schema.json").read_text()
    return {"chart takes cache.pause_prefill": '"cache.pause_prefill"' in schema}, last.options(case)[1]


# What stores each case, and what observes it.
CASES = {
    **dict.fromkeys(FORMAT_CASES, (store_formats, reopen_formats)),
    **dict.fromkeys(BREAKPOINT_CASES, (store_breakpoints, reopen_breakpoints)),
    "repaired": (store_repaired, reopen_repaired),
    "threads": (store_threads, reopen_threads),
    "state": (store_state, reopen_state),
    "model": (None, reopen_model),
    "load": (store_load, reopen_load),
    "reports": (None, reports),
    "options": (None, options),
}


def observe(case):
    with last.scratch(in_memory=True):
        return CASES[case][1](case)


def check(cases):
    released = json.loads((FIXTURE / "released.json").read_text())
    for case in cases:
        found, names = observe(case)
        if changed := list(old.differences(released[case]["found"], found, case)):
            raise Broken(f"{len(changed)} changed: {'; '.join(changed[:10])}")
        if gone := set(released[case]["names"]) - names:
            raise Broken(f"gone: {', '.join(sorted(gone))}")
    names = {name for case in cases for name in released[case]["names"]}
    return f"{len(cases)} cases and {len(names)} new names of 45970d4 are whole"


def record(cases):
    if run("millctl", "--version").split() != ["millctl", "0.5.0"]:
        raise Broken("--record needs the binaries of 45970d4, which are version 0.5.0")
    path = FIXTURE / "released.json"
    released = json.loads(path.read_text()) if path.exists() else {}
    earlier = (case for folder in EARLIER for case in json.loads((folder / "released.json").read_text()).values())
    known = {name for case in earlier for name in case["names"]}
    for case in cases:
        if store := CASES[case][0]:
            with last.scratch(in_memory=True):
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
        print("FAILED:", f"{type(error).__name__}:", *str(error).split())
        return 1


if __name__ == "__main__":
    sys.exit(main())
