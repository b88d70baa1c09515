"""Do today's binaries still read what commit e070c7a (0.7.0) stored?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import contextlib
import http.server
import importlib.util
import json
import shutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent


def load(folder):
    sys.dont_write_bytecode = True
    (path,) = folder.glob("*.py")
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# The scripts of 0.6.0, 0.5.0, 0.4.0 and 0.3.0.
v6 = load(FIXTURE.parent / "aff6652")
v5, v4, v3 = v6.v5, v6.v4, v6.v3
v5.FIXTURE = v4.FIXTURE = FIXTURE  # `unpack` now reads this folder
unpack, millctl = v5.unpack, v5.millctl
call, run, until = v3.call, v3.run, v3.until

# The adapters in tests/data/lora fit the first model.
BASE = ["tiny-llama-gqa-tied", "byte-tokenizer"]
SMALL = ["tiny-llama-mqa"]
ON_CPU = ["--device", "cpu", "--threads", "1"]
# Whether the coordinator has weights.
SWITCHES = {"switched": True, "drained": False}
# A voter and a learner. They find each other at the addresses in their logs, so these are the same in every run.
MEMBERS = ["127.0.0.1:24871", "127.0.0.1:24872"]
# The node may list 32 of its 68 blocks. The branch leaves the stored prompt between two listed blocks.
INDEX_PROMPTS = {"branch": (1100, 700), "whole": (1100,)}
# Each output file, and the flags of its job.
BATCH_JOBS = {"plain.jsonl": [], "renamed.jsonl": ["--model", "m"]}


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
    return json.loads(run("millctl", *words, "-o", "json", codes=v3.DEGRADED))


def answer(url, model, *prompt):
    return v3.tokens(v4.completion(url, *prompt, model=model))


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
        own = f"--id {number} --dir run/{name} --listen {address} --peers {peers} --shutdown-delay 0"
        words = [*member_flags("coordinator", name, model), *own.split(), *v3.F32, *flags]
        return v3.coordinator(name, address, *words)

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
    with v3.running(name, "decode-node", *words) as wait_for:
        wait_for(is_usable)
        yield


@contextlib.contextmanager
def two_weights(case):
    """The base's node is the older one, so without a stored choice the base serves."""
    copy_model("base", BASE)
    write_fine_tune()
    files = copy_model("gateway", BASE)
    if not SWITCHES[case]:
        (files / "model.safetensors").unlink()
    cluster = coordinators([free_address()], "gateway")
    with cluster as ([url], peers), node("decode-base", "base", peers), node("decode-tuned", "tuned", peers):
        until("the weights have a cause", lambda: any(weights["cause"] for weights in loaded_weights()))
        yield url


def loaded_weights():
    return ask("cluster", "status")["models"][0]["loaded_weights"]


def reopen_weights(case):
    def choice(url):
        loaded = {weights["nodes"][0]: weights for weights in loaded_weights()}
        version = ask("cluster", "status")["cluster_version"]
        return {"weights": loaded, "ids": answer(url, "m", 40)["ids"], "cluster_version": version}

    unpack(case)
    with two_weights(case) as url:
        found = {"log": choice(url)}
    restore()
    with two_weights(case) as url:
        found["snapshot"] = choice(url)
        millctl("model", "switch", "decode-base")
        found["switched_back"] = choice(url)
    return found


@contextlib.contextmanager
def with_learner():
    """Gives the learner's API."""
    copy_model("model", SMALL)
    until("the members' addresses are free", lambda: all(map(is_free, MEMBERS)))
    cluster = coordinators(MEMBERS, "model", "--auto-join", "--voters", "1")
    with cluster as ([_, url], peers), node("decode-1", "model", peers):
        until("the learner is ready", lambda: v3.responds(f"{url}/readyz"))
        yield url


def reopen_learner(case):
    def members():
        return {member["name"]: [member["id"], member["role"]] for member in ask("members", "list")["members"]}

    unpack(case)
    with with_learner() as url:
        found = {"ids": answer(url, "m", 40)["ids"]}
        until("both members answer", lambda: "unknown" not in json.dumps(members()))
        found["members"] = members()
        found["tenants"] = [tenant["name"] for tenant in v4.tenants()]
    return found


def trainer_cluster():
    for name in ("plain", "patterns"):
        copy_model(name, [f"lora/{name}"])
    return v5.cluster(BASE, *v3.F32, *v3.DISK, "--kv-write-delay", "0", "--allow-runtime-lora-updating")


def reopen_adapters(case):
    """The log removes an adapter and adds it again. Applying it anew must not delete that adapter's KV."""

    def state(url):
        adapters = {adapter["name"]: adapter["digest"] for adapter in millctl("lora", "list")["adapters"]}
        return {
            "adapters": [f"{name} {digest}" for name, digest in sorted(adapters.items())],
            "answers": {name: answer(url, name, 40) for name in adapters},
            "tenants": v4.tenants(),
        }

    unpack(case)
    stored = v5.kv_files()
    with trainer_cluster() as url:
        found = {"log": state(url), **v5.faults(stored)}
        found["response"] = call(f"{url}/v1/responses/{Path('response').read_text()}")["service_tier"]
    restore()
    with trainer_cluster() as url:
        found["snapshot"] = state(url)
    return found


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
    return {**found, "deleted": sum(not path.exists() for path in stored)}


def sparse_cluster():
    return v5.cluster(SMALL, *v3.F32, *v4.BF16, *v3.DISK, "--kv-index-share", "32", "--kv-write-delay", "0")


def indexed_tokens(prompt):
    tokens = ",".join(map(str, prompt))
    return millctl("cache", "lookup", "--tokens", tokens)["nodes"][0]["cached_tokens"]


def reopen_index(case):
    """A later version may list other blocks. The router must still find the end of the stored prompt."""
    unpack(case)
    found = {"blocks_in_snapshot": millctl("snapshot", "inspect", "state.mr")["blocks"]}
    restore()
    stored = v5.kv_files()
    with sparse_cluster() as url:
        found["router"] = {"cached": indexed_tokens(json.loads(Path("prompt.json").read_text()))}
        found |= {name: answer(url, "m", *prompt) for name, prompt in INDEX_PROMPTS.items()}
        return found | v5.faults(stored)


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


def reopen_batch(case):
    """Each job ended as if it had been killed while it wrote its last row but one."""

    def resume(output):
        answers = [row for row in Path(output).read_bytes().splitlines() if row.endswith(b'"error":null}')]
        server.sent = []
        found = {"exit_code": run_batch(url, output), "sent": server.sent}
        found["kept"] = sum(row in answers for row in Path(output).read_bytes().splitlines())
        rows = v6.json_lines(output)
        found["rows"] = sorted(f"{row['custom_id']!r} {row['error'] and row['error']['code']}" for row in rows)
        return found

    unpack(case)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        found = {output: resume(output) for output in BATCH_JOBS}
        Path("edited.jsonl").write_bytes(Path("batch.jsonl").read_bytes().replace(b"0.50", b"0.51"))
        found["edited_input"] = run_batch(url, "plain.jsonl", "edited.jsonl")
        server.shutdown()
    return found


CASES = {
    **dict.fromkeys(SWITCHES, reopen_weights),
    "learner": reopen_learner,
    "adapters": reopen_adapters,
    "models": reopen_models,
    "index": reopen_index,
    "batch": reopen_batch,
}


if __name__ == "__main__":
    sys.exit(v3.main(__doc__, FIXTURE, CASES, v4.scratch))
