"""Do today's binaries still read what commit 9a27f77 stored?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. Beside this script:

  CASE.tar.gz    a stopped one-node cluster at cluster version 3: Raft log, saved state, and KV on disk or
  shared storage
  released.json  each case's answer

Only copies are opened. Each cluster has the tenant acme, with a key, a limit of 7 running requests and a KV
quota of 8 MiB.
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
WAIT_S = 600
EXIT_UNREACHABLE = 4
# A node computes what looks too slow to read, as on a busy machine. Stored KV that is lost fails every try.
TRIES = 3


class Broken(Exception):
    """Something that was released does not work any more."""


def run(*words):
    """On a busy machine, millctl gives up on its coordinator before that has answered its greeting."""
    deadline = time.monotonic() + WAIT_S
    while True:
        done = subprocess.run(
            [BINARIES / words[0], *words[1:]], capture_output=True, text=True, timeout=WAIT_S, check=False
        )
        if done.returncode != EXIT_UNREACHABLE or time.monotonic() > deadline:
            break
        time.sleep(0.2)
    if done.returncode:
        raise Broken(f"`{' '.join(words)}` ends with {done.returncode}: {done.stderr}")
    return done.stdout


def ask(*words):
    return json.loads(run("millctl", *words, "--dir", "run", "-o", "json"))


def get(url, body=None):
    data = body and json.dumps(body).encode()
    with urllib.request.urlopen(
        urllib.request.Request(url, data, {"Content-Type": "application/json"}), timeout=WAIT_S
    ) as reply:
        return reply.read().decode()


@contextlib.contextmanager
def cluster(case):
    model, storage = CASES[case]
    up = [
        "local",
        "up",
        "--model-name",
        "m",
        "--dtype",
        "f32",
        "--coordinators",
        "1",
        "--prefill",
        "0",
        "--decode",
        "1",
        "--http",
        "127.0.0.1:0",
        "--dir",
        "run",
    ]
    with open("up.log", "w") as log:
        process = subprocess.Popen(
            [BINARIES / "millctl", *up, "--model", PROJECT / "tests/data" / model, *storage], stdout=log, stderr=log
        )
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


def leaves(value):
    """The values of a JSON document, whatever its fields are called."""
    if isinstance(value, (dict, list)):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from leaves(inner)
    else:
        yield value


def reopen(case):
    """What a cluster on the stored files says."""
    with tarfile.open(FIXTURE / f"{case}.tar.gz") as archive:
        archive.extractall(**({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    with cluster(case) as url:
        found = answer(url)
        found["tenant"] = list(leaves(ask("tenants", "show", "acme")))
        found["saved"] = list(leaves(json.loads(run("millctl", "snapshot", "inspect", "state.mr", "-o", "json"))))
        run("millctl", "snapshot", "restore", "state.mr", "--dir", "restored", "--id", "1", "--members", "1")
        return found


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


def check():
    for case, was in json.loads((FIXTURE / "released.json").read_text()).items():
        for _ in range(TRIES):
            with scratch():
                now = reopen(case)
            if now["cached"] >= was["cached"]:
                break
        has_state = all(value in now[part] for part in ("tenant", "saved") for value in was[part])
        if now["ids"] != was["ids"] or now["cached"] < was["cached"] or not has_state:
            raise Broken(f"{case} gives {now}, gave {was}")
    return f"{len(CASES)} clusters of 9a27f77 are whole"


def main():
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    try:
        print("ok:", check())
        return 0
    except (Broken, OSError, LookupError, ValueError, subprocess.TimeoutExpired) as error:
        print("FAILED:", *repr(error).split())
        return 1


if __name__ == "__main__":
    sys.exit(main())
