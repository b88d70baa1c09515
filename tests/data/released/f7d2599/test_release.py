"""Do today's binaries still read what commit f7d2599 stored?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. Beside this script:

  log.tar.gz  the folder of a stopped single coordinator (packed: it is 17 MiB, nearly all zeros)
  state.mr    `millctl snapshot save` of the same cluster
  plan.jsonl  a plan of millload, and in result/ what a run of it wrote

The cluster was "k" and served tests/data/tiny-llama-gqa-tied as "m". Only copies are opened.
"""

import argparse
import contextlib
import json
import math
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent
BINARIES = Path(os.environ.get("MILLRACE_BIN", "target/release")).resolve()
MODEL = Path("tests/data/tiny-llama-gqa-tied").resolve()
WAIT_S = 600

ACME = {
    "name": "acme",
    "api_keys": ["4c7d2c89"],
    "running_max": 7,
    "prompt_tokens_per_minute": 123456,
    "answer_tokens_max": 99,
}
STATE = {
    "tenants list": {"tenants": [ACME, {"name": "default"}]},
    "config diff": {"changes": [{"key": "slo.ttft_ms", "new": 4321}]},
    "cache pins": {"pins": [{"pin": 1, "tenant": "acme", "label": "agent", "blocks": 3, "ends_in_s": None}]},
}
SNAPSHOT = {"cluster": "k", "model": "m", "applied": 33, "blocks": 48, "nodes": [{"name": "decode-0"}]}


class Broken(Exception):
    """Something that was released does not work any more."""


def run(command):
    """What a command of plain words prints."""
    program, *args = command.split()
    done = subprocess.run([BINARIES / program, *args], capture_output=True, text=True, timeout=WAIT_S, check=False)
    if done.returncode:
        raise Broken(f"`{command}` ends with {done.returncode}: {done.stderr}")
    return done.stdout


def expect(found, wanted, where):
    """All that is wanted must be there; fields may have been added or renamed."""
    if isinstance(wanted, dict) and isinstance(found, dict):
        for key, value in wanted.items():
            if key in found:
                expect(found[key], value, f"{where}.{key}")
            elif not any(is_expected(found[other], value) for other in found.keys() - wanted.keys()):
                raise Broken(f"{where}.{key} is gone")
    elif isinstance(wanted, list) and isinstance(found, list) and len(found) == len(wanted):
        for at, value in enumerate(wanted):
            expect(found[at], value, f"{where}[{at}]")
    elif isinstance(wanted, float) and isinstance(found, float) and math.isclose(found, wanted):
        return
    elif found != wanted:
        raise Broken(f"{where} is {found!r}, was {wanted!r}")


def is_expected(found, wanted):
    with contextlib.suppress(Broken):
        expect(found, wanted, "")
        return True
    return False


def free_port():
    while True:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            tcp.bind(("127.0.0.1", 0))
            udp.bind(tcp.getsockname())
            return tcp.getsockname()[1]


@contextlib.contextmanager
def coordinator(folder, port):
    """Runs a replica on a folder until it leads; `millctl --dir .` asks it."""
    address = f"127.0.0.1:{port}"
    Path("cluster.json").write_text(
        json.dumps(
            {
                "version": 1,
                "cluster": "k",
                "model": str(MODEL),
                "pid": os.getpid(),
                "nodes": [],
                "certs": os.path.abspath("certs"),
                "admin_certs": os.path.abspath("certs/admin"),
                "coordinators": [{"id": 1, "name": "coordinator-1", "quic": address}],
            }
        )
    )
    args = (
        f"--id 1 --name coordinator-1 --cluster k --certs certs/coordinator-1 --model-name m --dir {folder} "
        f"--peers 1={address} --listen {address} --http {address} --exit-with-parent"
    ).split()
    with open("stderr", "w") as stderr:
        process = subprocess.Popen(
            [BINARIES / "coordinator", "--model", MODEL, *args],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=stderr,
        )
    try:
        deadline = time.monotonic() + WAIT_S
        while not leads():
            if process.poll() is not None or time.monotonic() > deadline:
                last = Path("stderr").read_text().strip().rpartition("\n")[2]
                raise Broken(f"no leader with {folder}: {last}")
        yield
    finally:
        process.kill()
        process.wait()


def leads():
    time.sleep(0.2)
    try:
        return bool(run("millctl members list --fresh --dir ."))
    except Broken:
        return False


def check_state(folder, port):
    with coordinator(folder, port):
        for question, wanted in STATE.items():
            expect(json.loads(run(f"millctl {question} --fresh -o json --dir .")), wanted, f"{folder}: {question}")
        run("millctl config set slo.tpot_ms=50 --dir .")  # it can be written to, too


def check(port):
    run("millctl certs init --dir certs --cluster k")
    run("millctl certs issue --dir certs --role coordinator --name coordinator-1")
    run("millctl certs issue --dir certs --role admin --name admin")

    shutil.unpack_archive("log.tar.gz", **({"filter": "data"} if sys.version_info >= (3, 12) else {}))
    check_state("log", port)

    expect(json.loads(run("millctl snapshot inspect state.mr -o json")), SNAPSHOT, "state.mr")
    run("millctl snapshot restore state.mr --dir restored --id 1 --members 1")
    check_state("restored", port)

    result = json.loads(Path("result/result.json").read_text())
    if result["about"]["plan"] not in run("millload plan verify plan.jsonl"):
        raise Broken("plan.jsonl has another digest")
    run("millload report result --plan plan.jsonl -o again")
    expect(json.loads(Path("again/result.json").read_text()), result, "result.json")

    return "log, snapshot, plan and result of f7d2599 are whole"


def main():
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(shutil.copytree(FIXTURE, Path(scratch, "copy")))
        os.environ.update(XDG_CONFIG_HOME=scratch, XDG_STATE_HOME=scratch)
        try:
            print("ok:", check(free_port()))
            return 0
        except (Broken, OSError, ValueError, subprocess.TimeoutExpired) as error:
            print("FAILED:", *str(error).split())
            return 1


if __name__ == "__main__":
    sys.exit(main())
