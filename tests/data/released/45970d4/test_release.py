"""Do today's binaries still read what commit 45970d4 (0.5.0) stored?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import gzip
import importlib.util
import json
import os
import re
import shutil
import socket
import subprocess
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


last = load(FIXTURE.parent / "f74ae7f")
last.FIXTURE = FIXTURE  # its `unpack` now reads this folder
old, files, millctl = last.old, last.files, last.millctl
Broken, call, get, run = old.Broken, old.call, old.get, old.run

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
# Longer than two blocks, so a hit that reaches into it covers the whole history.
QUESTION = {"role": "user", "content": "Go on with the story of the mill and the river."}
# In an archive, the first stands for the machine that opens it.
STORED_HOST = {"name": "this-host", "machine_id": "this-machine"}
EXIT_CONFLICT = 6
# Traces whose meaning is new, and the flags of `plan trace` for each.
TRACES = {"recorded.jsonl": [], "usage.jsonl": ["--block-tokens", "512"]}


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
    return {"errors": old.tier_errors(), "deleted": sum(not path.exists() for path in stored)}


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
                found["accepted"] = old.accepted(reply)
    return found


def marked_chat(url, edited=None):
    """A chat whose third message has a mark. It ends with the `edited` message."""
    roles = ["system", "user", "assistant", "user", "assistant", "user"]
    messages = [{"role": role, "content": f"Part {at} of the story. " * 8} for at, role in enumerate(roles)]
    mark = {"type": "ephemeral", "ttl": "1h"}
    messages[2]["content"] = [{"type": "text", "text": messages[2]["content"], "cache_control": mark}]
    if edited:
        messages[edited:] = [QUESTION]
    body = {"model": "m", "messages": messages, "max_tokens": 8, "temperature": 0, "return_token_ids": True}
    return old.tokens(json.loads(get(url + "/v1/chat/completions", body)))


def reopen_breakpoints(case):
    unpack(case)
    (model, flags), stored = BREAKPOINT_CASES[case], kv_files()
    with chat_cluster(model, *flags) as url:
        found = {place: marked_chat(url, edited) for place, edited in (("system", 1), ("mark", 3), ("question", 5))}
        return found | faults(stored)


def gap_cluster():
    return cluster(["tiny-llama-mqa"], *old.F32, *old.DISK, *last.BF16)


def reopen_repaired(case):
    """The first run had a corrupt record, and the third was deleted. The release filled both gaps."""
    unpack(case)
    stored = kv_files()
    with gap_cluster() as url:
        return last.answer(url, GAP_TURNS[-1] + 1) | faults(stored)


def message(url, messages, key="none", **more):
    body = {"model": "m", "messages": messages, "max_tokens": 2, "temperature": 0, **more}
    return call(url + "/v1/messages", body, key)


def after(turn):
    return {"type": "continue", "previous_message_id": turn["id"]}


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
    return found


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
        "tenants": [tenant["name"] for tenant in last.tenants()],
        "settings": last.settings(),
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
    return found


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
    return found


CASES = {
    **dict.fromkeys(FORMAT_CASES, reopen_formats),
    **dict.fromkeys(BREAKPOINT_CASES, reopen_breakpoints),
    "repaired": reopen_repaired,
    "threads": reopen_threads,
    "state": reopen_state,
    "load": reopen_load,
}


if __name__ == "__main__":
    sys.exit(old.main(__doc__, FIXTURE, CASES, last.scratch))
