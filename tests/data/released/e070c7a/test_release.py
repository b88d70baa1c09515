"""Do today's binaries still read what commit e070c7a (0.7.0) stored, and still offer the names that it added?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import argparse
import contextlib
import http.server
import importlib.util
import json
import os
import shutil
import socket
import subprocess
import sys
import tarfile
import threading
import time
import urllib.error
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent
EARLIER = [FIXTURE.parent / name for name in ("4dc7b19", "f74ae7f", "45970d4", "aff6652")]


def load(path):
    sys.dont_write_bytecode = True
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# The scripts of 0.6.0, 0.5.0, 0.4.0 and 0.3.0.
v6 = load(EARLIER[-1] / "test_release.py")
v5, v4, v3 = v6.v5, v6.v4, v6.v3
v5.FIXTURE = v4.FIXTURE = FIXTURE  # `pack` and `unpack` now use this folder
pack, unpack, millctl = v5.pack, v5.unpack, v5.millctl
Broken, call, get, paths, run, until = v3.Broken, v3.call, v3.get, v3.paths, v3.run, v3.until

# The adapters in tests/data/lora fit the first model.
BASE = ["tiny-llama-gqa-tied", "byte-tokenizer"]
SMALL = ["tiny-llama-mqa"]
ON_CPU = ["--device", "cpu", "--threads", "1"]
# Whether the coordinator has weights, and the commands that make the fine-tune serve.
SWITCHES = {
    "switched": (True, ["model switch decode-tuned"]),
    "drained": (False, ["nodes drain decode-base", "nodes uncordon decode-base"]),
}
# A voter and a learner. They find each other at the addresses in their logs, so these are the same in every run.
MEMBERS = ["127.0.0.1:24871", "127.0.0.1:24872"]
# A route, and its fields. Only `policy` and `back` remain, and `back` has the files that `policy` had first.
ADAPTER_CALLS = [
    ("load", {"lora_name": "policy", "lora_path": "plain"}),
    ("load", {"lora_name": "policy", "lora_path": "patterns", "load_inplace": True}),
    ("load", {"lora_name": "gone", "lora_path": "plain"}),
    ("unload", {"lora_name": "gone"}),
    ("load", {"lora_name": "back", "lora_path": "plain"}),
]
# The node may list 32 of its 68 blocks. The branch leaves the stored prompt between two listed blocks.
INDEX_PROMPTS = {"branch": (1100, 700), "whole": (1100,)}
# A row's id is a hash of its request, so these bodies have what a JSON writer could spell in another way.
BATCH = [
    ("chat", "/v1/chat/completions", '{"messages": [{"role": "user", "content": "\\u00fc水\\n/"}], "max_tokens": 2}'),
    (7, "completions", '{"top_p": 0.50, "prompt": [5], "min_p": 1e-7, "temperature": 1.0, "service_tier": "auto"}'),
    ("7", "/v1/responses", '{"model": "m", "input": "Hi", "max_output_tokens": 2, "service_tier": "default"}'),
    ("message", "/v1/messages", '{"max_tokens": 2, "messages": [{"role": "user", "content": "Hi"}]}'),
    ("refused", "/v1/completions", '{"prompt": "refused", "max_tokens": -1}'),
    ("invalid", "/v1/completions", "null"),
    ("cut off", "/v1/completions", '{"prompt": "cut off", "max_tokens": 2}'),
    ("unsent", "/v1/completions", '{"prompt": "unsent", "max_tokens": 2}'),
]
# Each output file, and the flags of its job.
BATCH_JOBS = {"plain.jsonl": [], "renamed.jsonl": ["--model", "m"]}
FLEX = {"service_tier": "flex"}


def free_address():
    return f"127.0.0.1:{v3.free_port()}"


def is_free(address):
    host, _, port = address.partition(":")
    with socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
        udp.bind((host, int(port)))
        return True
    return False


def copy_model(folder, sources):
    for source in sources:
        shutil.copytree(v3.DATA / source, folder, dirs_exist_ok=True)
    return Path(folder)


def write_fine_tune():
    """Its final norm is negated, its tensors have torch.compile's prefix, and its tokenizer was saved anew."""
    tuned = copy_model("tuned", BASE)
    data = (tuned / "model.safetensors").read_bytes()
    end = 8 + int.from_bytes(data[:8], "little")
    tensors = {name: place for name, place in json.loads(data[8:end]).items() if name != "__metadata__"}
    values = bytearray(data[end:])
    for offset in range(*tensors["model.norm.weight"]["data_offsets"], 4):
        values[offset + 3] ^= 0x80
    header = json.dumps({f"_orig_mod.{name}": place for name, place in tensors.items()}).encode()
    header += b" " * (-len(header) % 8)
    (tuned / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + values)
    (tuned / "tokenizer.json").write_text(json.dumps(json.loads((tuned / "tokenizer.json").read_text()), indent=3))


def ask(*words):
    """The JSON of a command whose exit code may also say "degraded"."""
    command = [v3.BINARIES / "millctl", *words, "-o", "json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=v3.WAIT_S, check=False)
    if done.returncode not in (0, 3):
        raise Broken(f"`millctl {' '.join(words)}` ends with {done.returncode}: {done.stderr}")
    return json.loads(done.stdout)


def answer(url, model, *prompt):
    reply = v4.completion(url, *prompt, model=model)
    return {"ids": reply["choices"][0]["token_ids"], "cached": reply["usage"]["prompt_tokens_details"]["cached_tokens"]}


def restore(folder="run/coordinator-1"):
    shutil.rmtree(folder)
    run("millctl", "snapshot", "restore", "state.mr", "--dir", folder, "--id", "1", "--members", "1")


def certificate(role, name):
    if not Path("pki").exists():
        run("millctl", "certs", "init", "--cluster", "local", "--dir", "pki")
    if not Path("pki", name).exists():
        run("millctl", "certs", "issue", "--dir", "pki", "--role", role, "--name", name)
    return ["--certs", f"pki/{name}"]


def member_flags(role, name, model):
    return [
        *certificate(role, name),
        *f"--name {name} --cluster local --model {v3.HERE}/{model} --model-name m".split(),
    ]


@contextlib.contextmanager
def coordinators(listed, model, *flags):
    """Starts one at each address, all together. Gives the URL of each API, and the value of a node's --coordinators."""
    addresses = dict(enumerate(listed, 1))
    peers = ",".join(f"{number}={address}" for number, address in addresses.items())

    def process(number):
        name, address = f"coordinator-{number}", addresses[number]
        own = f"--id {number} --dir run/{name} --listen {address} --http {address} --peers {peers} --shutdown-delay 0"
        words = [*member_flags("coordinator", name, model), *own.split(), *v3.F32, *flags]
        return v3.started(name, *words, program="coordinator")

    with contextlib.ExitStack() as stack:
        with ThreadPoolExecutor(len(listed)) as pool:
            list(pool.map(stack.enter_context, [process(number) for number in addresses]))
        context = f"at-{time.monotonic_ns()}"
        run("millctl", "context", "add", context, *certificate("admin", "operator"), "--coordinators", peers, "--use")
        yield [f"http://{address}" for address in addresses.values()], peers


@contextlib.contextmanager
def node(name, model, peers):
    def is_usable():
        return any(listed["name"] == name and listed["usable"] for listed in ask("nodes", "list")["nodes"])

    own = f"--coordinators {peers} --listen 127.0.0.1:0 --kv-blocks 64 --shutdown-timeout 1"
    words = [*member_flags("decode", name, model), *own.split(), *v3.F32, *ON_CPU]
    with v3.started(name, *words, program="decode-node"):
        until(f"{name} is usable", is_usable)
        yield


@contextlib.contextmanager
def two_weights(case):
    """The base's node is the older one, so without a stored choice the base serves."""
    copy_model("base", BASE)
    write_fine_tune()
    files = copy_model("gateway", BASE)
    if not SWITCHES[case][0]:
        (files / "model.safetensors").unlink()
    cluster = coordinators([free_address()], "gateway")
    with cluster as ([url], peers), node("decode-base", "base", peers), node("decode-tuned", "tuned", peers):
        until("the weights have a cause", lambda: any(weights["cause"] for weights in loaded_weights()))
        yield url


def loaded_weights():
    return ask("cluster", "status")["models"][0]["loaded_weights"]


def store_weights(case):
    with two_weights(case):
        for command in SWITCHES[case][1]:
            millctl(*command.split())
        run("millctl", "snapshot", "save", "state.mr")
    pack(case, "run/coordinator-1", "state.mr")


def reopen_weights(case):
    def choice(url):
        fields = ("state", "cause", "fingerprint")
        loaded = {weights["nodes"][0]: {field: weights[field] for field in fields} for weights in loaded_weights()}
        version = ask("cluster", "status")["cluster_version"]
        return {"weights": loaded, "ids": answer(url, "m", 40)["ids"], "cluster_version": version}

    unpack(case)
    with two_weights(case) as url:
        found = {"log": choice(url)}
    restore()
    with two_weights(case) as url:
        found["snapshot"] = choice(url)
        names = set(paths(loaded_weights(), "cluster status.models.loaded_weights"))
        names |= set(paths(millctl("model", "switch", "decode-base"), "model switch"))
        found["switched_back"] = choice(url)
    return found, names


@contextlib.contextmanager
def with_learner():
    """Gives the learner's API."""
    copy_model("model", SMALL)
    until("the members' addresses are free", lambda: all(map(is_free, MEMBERS)))
    cluster = coordinators(MEMBERS, "model", "--auto-join", "--voters", "1")
    with cluster as ([_, url], peers), node("decode-1", "model", peers):
        until("the learner is ready", lambda: v4.is_ready(url))
        yield url


def store_learner(case):
    with with_learner():
        millctl("tenants", "create", "acme")
    pack(case, "run")


def reopen_learner(case):
    unpack(case)
    with with_learner() as url:
        found = {"ids": answer(url, "m", 40)["ids"]}
        found["members"] = {
            member["name"]: [member["id"], member["role"]] for member in ask("members", "list")["members"]
        }
        found["tenants"] = sorted(tenant["name"] for tenant in millctl("tenants", "list")["tenants"])
    return found, set()


def trainer_cluster():
    for name in ("plain", "patterns"):
        copy_model(name, [f"lora/{name}"])
    return v5.cluster(BASE, *v3.F32, *v3.DISK, "--kv-write-delay", "0", "--allow-runtime-lora-updating")


def store_adapters(case):
    with trainer_cluster() as url:
        for route, fields in ADAPTER_CALLS:
            where = {"lora_path": f"{v3.HERE}/{fields['lora_path']}"} if route == "load" else {}
            get(f"{url}/v1/{route}_lora_adapter", {**fields, **where})
        for name in ("policy", "back"):
            answer(url, name, 40)
        millctl("tenants", "create", "evals", "--service-tier", "flex")
        millctl("tenants", "create", "promoted", "--service-tier", "flex", "--weight", "3")
        millctl("tenants", "set", "promoted", "--service-tier", "default")
        Path("response").write_text(v3.respond(url, "Hello", **FLEX)["id"])
        run("millctl", "snapshot", "save", "state.mr")
    pack(case, *v5.KV_FOLDERS, "run/responses", "response", "state.mr")


def reopen_adapters(case):
    """The log removes an adapter and adds it again. Applying it anew must not delete that adapter's KV."""

    def state(url):
        adapters = {adapter["name"]: adapter["digest"] for adapter in millctl("lora", "list")["adapters"]}
        tenants = millctl("tenants", "list")["tenants"]
        return {
            "adapters": [f"{name} {digest}" for name, digest in sorted(adapters.items())],
            "answers": {name: answer(url, name, 40) for name in adapters},
            "tenants": {tenant["name"]: [tenant["service_tier"], tenant["weight"]] for tenant in tenants},
        }

    unpack(case)
    stored = v5.kv_files()
    with trainer_cluster() as url:
        found = {"log": state(url), **v5.faults(stored)}
        found["response"] = call(f"{url}/v1/responses/{Path('response').read_text()}")["service_tier"]
    restore()
    with trainer_cluster() as url:
        found["snapshot"] = state(url)
    return found, set()


def two_models(address):
    """The second model is the fine-tune, with options of its own."""
    write_fine_tune()
    copy_model("plain", ["lora/plain"])
    second = f"second={v3.HERE}/tuned,block-tokens=32,max-model-len=256"
    return v5.cluster(SMALL, "--serve", second, "--listen", address, *v3.F32, *v3.DISK)


def join(address, *flags):
    return v3.started("join", "join", address, "--dir", "joined", "--kv-blocks", "64", *ON_CPU, *flags)


def move_to(host):
    for folder in ("run", "joined"):
        Path(folder, "host.json").write_text(json.dumps(host))


def store_models(case):
    address = free_address()
    with two_models(address) as url:
        v3.ask("lora", "add", "style", f"{v3.HERE}/plain", "--model", "second")
        for model in ("m", "second", "style"):
            answer(url, model, 70)
        token = run("millctl", "token", "create", "--dir", "run").split()[-1]
        with join(address, "--token", token, "--name", "other", "--served-model-name", "second"):
            pass
    for folder in ("run/logs", "joined/logs"):
        shutil.rmtree(folder)
    for path in Path().rglob("*.json"):
        path.write_text(path.read_text().replace(os.getcwd(), v3.HERE))
    move_to(v5.STORED_HOST)
    pack(case, "run", "joined")


def reopen_models(case):
    """Each model's node must find its own disk, and the joined machine must remember which model it serves."""
    unpack(case)
    move_to(v5.this_host())
    address, stored = free_address(), v5.kv_files()
    with two_models(address) as url:
        found = {model: answer(url, model, 70) for model in ("m", "second", "style")}
        with join(address):
            until("the joined node is usable", lambda: v3.nodes()["other"]["usable"])
            found["serves"] = {name: node["serves"] for name, node in v3.nodes().items()}
    return {**found, "deleted": sum(not path.exists() for path in stored)}, set()


def sparse_cluster():
    return v5.cluster(SMALL, *v3.F32, *v4.BF16, *v3.DISK, "--kv-index-share", "32", "--kv-write-delay", "0")


def indexed_tokens(prompt):
    tokens = ",".join(map(str, prompt))
    return millctl("cache", "lookup", "--tokens", tokens)["nodes"][0]["cached_tokens"]


def prompt_tokens(url, prompt):
    return v4.completion(url, *prompt, max_tokens=1)["choices"][0]["prompt_token_ids"]


def store_index(case):
    with sparse_cluster() as url:
        tokens = prompt_tokens(url, INDEX_PROMPTS["whole"])
        until("the index has the prompt", lambda: indexed_tokens(tokens) > 1024)
        run("millctl", "snapshot", "save", "state.mr")
    Path("prompt.json").write_text(json.dumps(tokens))
    pack(case, *v5.KV_FOLDERS, "state.mr", "prompt.json")


def reopen_index(case):
    """A later version may list other blocks. The router must still find the end of the stored prompt."""
    unpack(case)
    found = {"blocks_in_snapshot": millctl("snapshot", "inspect", "state.mr")["blocks"]}
    restore()
    stored = v5.kv_files()
    with sparse_cluster() as url:
        found["router"] = {"cached": indexed_tokens(json.loads(Path("prompt.json").read_text()))}
        found |= {name: answer(url, "m", *prompt) for name, prompt in INDEX_PROMPTS.items()}
        return found | v5.faults(stored), set()


class Recorder(v6.Recorder):
    """Notes each request of a batch, and answers it with an empty object."""

    def do_POST(self):
        self.server.sent.append([self.path, json.loads(self.rfile.read(int(self.headers["Content-Length"])))])
        self.reply("application/json", "{}")


def run_batch(url, output, source="batch.jsonl"):
    """Gives the exit code."""
    flags = ["-i", source, "-o", output, "--url", url, "--max-concurrency", "1", *BATCH_JOBS[output]]
    command = [v3.BINARIES / "millctl", "run-batch", *flags]
    return subprocess.run(command, capture_output=True, timeout=v3.WAIT_S, check=False).returncode


def store_batch(case):
    """Each job ends as if it had been killed while it wrote its last row but one."""
    lines = [f'{{"custom_id": {json.dumps(name)}, "url": "{url}", "body": {body}}}\n' for name, url, body in BATCH]
    Path("batch.jsonl").write_bytes("".join(lines).encode())
    with v5.chat_cluster("tiny-granite4") as url:
        for output in BATCH_JOBS:
            run_batch(url, output)
            *whole, cut_off, _ = Path(output).read_bytes().splitlines(keepends=True)
            Path(output).write_bytes(b"".join(whole) + cut_off[: len(cut_off) // 2])
    pack(case, "batch.jsonl", *BATCH_JOBS)


def reopen_batch(case):
    def resume(output):
        answers = [row for row in Path(output).read_bytes().splitlines() if row.endswith(b'"error":null}')]
        server.sent = []
        found = {"exit_code": run_batch(url, output), "sent": server.sent}
        found["kept"] = sum(row in answers for row in Path(output).read_bytes().splitlines())
        rows = v6.json_lines(output)
        found["rows"] = sorted(f"{row['custom_id']!r} {row['error'] and row['error']['code']}" for row in rows)
        names.update(name for name in paths(rows, "run-batch") if ".body." not in name)
        return found

    unpack(case)
    names = set()
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        found = {output: resume(output) for output in BATCH_JOBS}
        Path("edited.jsonl").write_bytes(Path("batch.jsonl").read_bytes().replace(b"0.50", b"0.51"))
        found["edited_input"] = run_batch(url, "plain.jsonl", "edited.jsonl")
        server.shutdown()
    return found, names


def status_of(url, body):
    try:
        get(url, body)
    except urllib.error.HTTPError as error:
        return error.code
    return 200


def new_requests(url):
    """The status of each request that 0.6.0 refused."""
    schema = {"type": "array", "items": {"type": "integer"}, "uniqueItems": True}
    bodies = {
        "1,024 prompts": {"prompt": [[5]] * 1024},
        "1,024 choices": {"n": 1024},
        "32 stop strings": {"stop": [f"stop {number}" for number in range(32)]},
        "a schema that is not strict": {
            "response_format": {"type": "json_schema", "json_schema": {"name": "s", "schema": schema}}
        },
        "an unknown format": {"structured_outputs": {"json": {"type": "string", "format": "path"}}},
    }
    return {
        name: status_of(url + "/v1/completions", {"prompt": [5], "max_tokens": 1, **body})
        for name, body in bodies.items()
    }


def reports(_):
    modes = ["--logprobs-mode", "processed_logprobs", "--listen", free_address()]
    with v5.chat_cluster("tiny-granite4", *modes) as url:
        found = {"served": new_requests(url)}
        found["adapter_routes_by_default"] = status_of(url + "/v1/unload_lora_adapter", {"lora_name": "none"})
        sampled = v4.completion(url, 20, temperature=1, top_k=1, max_tokens=1, logprobs=0, **FLEX)
        found["flex"] = sampled["service_tier"]
        found["processed_logprob"] = float(sampled["choices"][0]["logprobs"]["token_logprobs"][0])
        info = call(url + "/server_info")
        found["logprobs_mode"] = info["vllm_config"]["model_config"]["logprobs_mode"]
        # The parts of a reply's content depend on the sampled tokens.
        names = {name for name in v3.offered(url) if not name.startswith("reply ")}
        names |= set(paths(info, "reply /server_info"))
        names |= set(paths(millctl("nodes", "drain", "decode-1", "--wait"), "nodes drain"))
    shown = millctl("model", "show", str(v3.DATA / "quantized/auto-round-gptq"), "--device", "h100")
    return {**found, "weights_from": shown["device"]["weights_from"]}, names


def options(case):
    return {}, v5.options(case)[1]


# What stores each case, and what observes it.
CASES = {
    **dict.fromkeys(SWITCHES, (store_weights, reopen_weights)),
    "learner": (store_learner, reopen_learner),
    "adapters": (store_adapters, reopen_adapters),
    "models": (store_models, reopen_models),
    "index": (store_index, reopen_index),
    "batch": (store_batch, reopen_batch),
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
    return f"{len(cases)} cases and {len(names)} new names of e070c7a are whole"


def record(cases):
    if run("millctl", "--version").split() != ["millctl", "0.7.0"]:
        raise Broken("--record needs the binaries of e070c7a, which are version 0.7.0")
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
