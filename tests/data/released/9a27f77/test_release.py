"""Do today's binaries still read what commit 9a27f77 stored, and offer its flags, routes, metrics and chart values?

Run from the project's root, with the binaries in target/release or MILLRACE_BIN. Beside this script:

  CASE.tar.gz    a stopped one-node cluster at cluster version 3: Raft log, snapshot, and KV on disk or shared storage
  released.json  each case's answer, and the names that the release offered

Only copies are opened. `--record` wrote these files, with the binaries of 9a27f77.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent
PROJECT = Path.cwd()
BINARIES = Path(os.environ.get("MILLRACE_BIN", "target/release")).resolve()
PROGRAMS = ["coordinator", "prefill-node", "decode-node", "millctl", "millload", "millproxy"]
DISK = ["--kv-disk-size", "64MiB"]
SHARED = ["--kv-shared", "shared", "--kv-shared-size", "64MiB"]
# Full attention, latent attention, sliding windows and recurrent state each store KV differently.
CASES = {
    "disk": ("tiny-llama-gqa-tied", DISK),
    "shared": ("tiny-deepseek-v3", SHARED),
    "windows": ("tiny-gemma3", DISK),
    "recurrent": ("tiny-qwen3-5", DISK),
}
PROMPT = [3 + at * 37 % 190 for at in range(150)]
WAIT_S = 60


class Broken(Exception):
    """Something that was released does not work any more."""


def run(*words):
    done = subprocess.run(
        [BINARIES / words[0], *words[1:]], capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    if done.returncode:
        raise Broken(f"`{' '.join(words)}` ends with {done.returncode}: {done.stderr}")
    return done.stdout


def ask(*words):
    return json.loads(run("millctl", *words, "--dir", "run", "-o", "json"))


def get(url, body=None):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=WAIT_S) as reply:
        return reply.read().decode()


@contextlib.contextmanager
def cluster(case):
    model, storage = CASES[case]
    up = "local up --model-name m --dtype f32 --coordinators 1 --prefill 0 --decode 1 --http 127.0.0.1:0 --dir run"
    command = [BINARIES / "millctl", *up.split(), "--model", PROJECT / "tests/data" / model, *storage]
    with open("up.log", "w") as log:
        process = subprocess.Popen([*command, "--exit-with-parent"], stdin=subprocess.PIPE, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + WAIT_S
        while not (ready := re.search(r"^ready (\S+)", Path("up.log").read_text(), re.MULTILINE)):
            if process.poll() is not None or time.monotonic() > deadline:
                raise Broken(f"{case} does not start: {Path('up.log').read_text()[-300:]}")
            time.sleep(0.1)
        yield ready[1]
    finally:
        process.terminate()
        process.wait()


def answer(url):
    body = {
        "model": "m",
        "prompt": PROMPT,
        "max_tokens": 8,
        "temperature": 0,
        "ignore_eos": True,
        "return_token_ids": True,
    }
    reply = json.loads(get(url + "/v1/completions", body))
    return {"ids": reply["choices"][0]["token_ids"], "cached": reply["usage"]["prompt_tokens_details"]["cached_tokens"]}


def flags(*command):
    text = run(*command, "--help")
    for name in re.findall(r"^  (?:-\w, | {4})(--[\w-]+)", text, re.MULTILINE) + re.findall(r"\[env: (\w+)", text):
        yield " ".join([*command, name])
    listed = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
    for name in re.findall(r"^  (\S+)", listed, re.MULTILINE):
        if name != "help":
            yield from flags(*command, name)


def paths(value, path):
    """Every field of a JSON value, as a dotted path."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield f"{path}.{key}"
            yield from paths(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from paths(inner, path)


def chart_values():
    above = []
    for line in (PROJECT / "deploy/helm/millrace/values.yaml").read_text().splitlines():
        if key := re.match(r"( *)(\w+):", line):
            above[len(key[1]) // 2 :] = [key[2]]
            yield "chart " + ".".join(above)


def offered(url):
    names = {name for program in PROGRAMS for name in flags(program)} | set(chart_values())
    names |= {f"route {path}" for path in json.loads(get(url + "/openapi.json"))["paths"]}
    names |= {f"metric {name}" for name in re.findall(r"^# TYPE (\S+)", get(url + "/metrics"), re.MULTILINE)}
    for question in ("cluster status", "nodes list", "tenants list", "cache stat"):
        names |= set(paths(ask(*question.split()), question))
    return names


def reopen(case):
    """What a cluster on the stored files says."""
    with tarfile.open(FIXTURE / f"{case}.tar.gz") as archive:
        archive.extractall(**({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    with cluster(case) as url:
        found = answer(url)
        found["tenant"] = next(tenant for tenant in ask("tenants", "list")["tenants"] if tenant["name"] == "acme")
        found["saved_model"] = json.loads(run("millctl", "snapshot", "inspect", "state.mr", "-o", "json"))["model"]
        run("millctl", "snapshot", "restore", "state.mr", "--dir", "restored", "--id", "1", "--members", "1")
        return found, offered(url) if case == "disk" else set()


def store(case):
    with cluster(case) as url:
        ask("tenants", "create", "acme", "--running-max", "7", "--kv-quota", "8MiB")
        answer(url)
        time.sleep(3)  # stores run behind the engine
        run("millctl", "snapshot", "save", "state.mr", "--dir", "run")
    with tarfile.open(FIXTURE / f"{case}.tar.gz", "w:gz") as archive:
        for kept in ("run/coordinator-1", "run/kv", "shared", "state.mr"):
            if Path(kept).exists():
                archive.add(kept)


@contextlib.contextmanager
def scratch():
    folder = tempfile.mkdtemp()
    os.chdir(folder)
    os.environ.update(XDG_CONFIG_HOME=folder, XDG_STATE_HOME=folder)
    try:
        yield
    finally:
        os.chdir(PROJECT)
        shutil.rmtree(folder)


def observe():
    cases, names = {}, set()
    for case in CASES:
        with scratch():
            cases[case], more = reopen(case)
            names |= more
    return {"cases": cases, "names": sorted(names)}


def check():
    released, today = json.loads((FIXTURE / "released.json").read_text()), observe()
    for case in CASES:
        was, now = released["cases"][case], today["cases"][case]
        same_tenant = was["tenant"].items() <= now["tenant"].items()
        same_answer = now["ids"] == was["ids"] and now["cached"] >= was["cached"]
        if not (same_answer and same_tenant and now["saved_model"] == was["saved_model"]):
            raise Broken(f"{case} gives {now}, gave {was}")
    if gone := set(released["names"]) - set(today["names"]):
        raise Broken(f"gone: {', '.join(sorted(gone))}")
    return f"{len(CASES)} clusters with their stored KV, and {len(released['names'])} names of 9a27f77 are whole"


def record():
    if run("millctl", "--version").split() != ["millctl", "0.1.0"]:
        raise Broken("--record needs the binaries of 9a27f77, which are version 0.1.0")
    for case in CASES:
        with scratch():
            store(case)
    (FIXTURE / "released.json").write_text(json.dumps(observe(), indent=1) + "\n")
    return f"recorded {len(CASES)} clusters"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", action="store_true", help="write the fixture anew; only with the released binaries")
    action = record if parser.parse_args().record else check
    try:
        print("ok:", action())
        return 0
    except (Broken, OSError, ValueError, KeyError, StopIteration, tarfile.TarError, subprocess.TimeoutExpired) as error:
        print("FAILED:", f"{type(error).__name__}:", *str(error).split())
        return 1


if __name__ == "__main__":
    sys.exit(main())
