"""Do today's binaries still read what commit aff6652 (0.6.0) stored, and still offer the names that it added?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import argparse
import http.server
import importlib.util
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tarfile
import tempfile
import threading
import zlib
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent
EARLIER = [FIXTURE.parent / name for name in ("4dc7b19", "f74ae7f", "45970d4")]


def load(path):
    sys.dont_write_bytecode = True
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# The scripts of 0.5.0, 0.4.0 and 0.3.0.
v5 = load(EARLIER[-1] / "test_release.py")
v4, v3 = v5.last, v5.old
v5.FIXTURE = v4.FIXTURE = FIXTURE  # `pack` and `unpack` now use this folder
pack, unpack, millctl = v5.pack, v5.unpack, v5.millctl
Broken, call, get, paths, run, until = v3.Broken, v3.call, v3.get, v3.paths, v3.run, v3.until

# A model, its tier, and the prompt's length. The sparse layers choose 48 tokens, so their prompts are longer.
KV_CASES = {
    "qwen4": ("tiny-qwen4", v3.DISK, 150),
    "qwen4-moe-shared": ("tiny-qwen4-moe-multimodal", v3.SHARED, 150),
    "glm5-next": ("tiny-glm5-next", v3.DISK, 150),
    "auto-round-gptq": ("quantized/auto-round-gptq", v3.DISK, 35),
    "auto-round-awq": ("quantized/auto-round-awq", v3.DISK, 35),
}
DENSE_MODEL = ["tiny-llama-mqa"]
MOUNT_NOTES = Path(".local/state/millrace-mounts")
SETTINGS = ["sessions.admission=false", "sessions.wait_max_ms=45000"]
WORKLOADS = {
    "rollouts": "--sessions 1 --context 8000",
    "documents": "--sessions 1 --documents 1 --questions 2",
    "coding-agents": "--sessions 1 --turns 9 --resumed 1 --side-requests 0.2 --subagents 0.2 --compact-at 35000",
}
SESSION_HEADERS = ["x-session-id", "x-claude-code-session-id", "x-claude-code-agent-id"]
# For each file: the second of a request, its sub-agent, its uncached tokens and its cached ones.
LOGS = {
    "logs/project/s.jsonl": [(0, None, 2200, 0), (20, None, 600, 2048)],
    "logs/project/s/subagents/agent-x.jsonl": [(5, "x", 2100, 0), (9, "x", 500, 2048)],
}
TRACES = {"recorded.jsonl": [], "logs": ["--block-tokens", "512"]}
# Made-up times, in each new kind of table.
TABLES = {
    "experts.csv": "expert_tokens,dp,ms\n8,8,0.2\n512,8,0.9\n8192,8,3\n",
    "exchange.csv": "exchange_tokens,busy_ranks,dp,ms\n8,8,8,0.05\n512,1,8,0.2\n8192,8,8,1.5\n",
    "latent.csv": "batch,query_tokens,cached_tokens,ms\n1,1,4096,0.3\n16,1,32768,0.6\n1,512,32768,3\n",
}
AGENTS = ["claude-code", "codex", "opencode", "qwen-code"]
NEW_MODEL_FIELDS = re.compile(r"sparse_attention|residual_streams|ngram_|usable_bytes|lowered_limits|layouts\.context_")
PNG_START = "iVBORw0KGgoAAAAN"


def json_lines(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def kv_cluster(case):
    model, tier, _ = KV_CASES[case]
    return v3.serve("node", [model], "--served-model-name", "m", "--kv-blocks", "64", *v3.F32, *tier)


def store_kv(case):
    with kv_cluster(case) as url:
        v4.answer(url, KV_CASES[case][2])
        until("the prompt is stored", v5.kv_files)
    pack(case, *v5.KV_FOLDERS)


def reopen_kv(case):
    unpack(case)
    stored = v5.kv_files()
    with kv_cluster(case) as url:
        return v4.answer(url, KV_CASES[case][2]) | v5.faults(stored), set()


def shared_cluster(weight_format):
    return v5.cluster(DENSE_MODEL, *v3.SHARED, *v4.BF16, *v5.FORMATS[weight_format])


def store_fresh(case):
    with shared_cluster("f32-file") as url:
        v4.answer(url, 70)
        until("the prompt is stored", v5.kv_files)
    pack(case, *v5.KV_FOLDERS)


def reopen_fresh(case):
    """A copy can make records older than their format's note. Only `MODEL.fresh` then tells them from 0.4.0's."""
    unpack(case)
    stored = v5.kv_files()
    for path in stored:
        os.utime(path, (path.stat().st_mtime - 600,) * 2)
    with shared_cluster("bf16-q8_0") as url:
        found = {"hit_of_another_format": v4.answer(url, 70)["cached"]}
    with shared_cluster("f32-file") as url:
        return found | v4.answer(url, 70) | v5.faults(stored), set()


def mounted_cluster():
    """A note is named after the tier's path, so that path is the same in every run."""
    return v5.cluster(DENSE_MODEL, *v3.F32, "--kv-shared", f"{v3.HERE}/mount/kv", "--kv-shared-size", "64MiB")


def move_notes(source, target, mount_point):
    for note in (MOUNT_NOTES / source).rename(MOUNT_NOTES / target).iterdir():
        note.unlink()
        note.symlink_to(mount_point)


def store_mount(case):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other_file_system:
        Path("mount").symlink_to(other_file_system)
        with mounted_cluster():
            until("the mount point is noted", lambda: v4.files(MOUNT_NOTES))
    move_notes(socket.gethostname(), "this-host", "mount-point")
    pack(case, MOUNT_NOTES)


def reopen_mount(case):
    """The machine starts without the mount. The node must serve, and leave the bare directory empty."""
    unpack(case)
    Path("mount").mkdir()
    move_notes("this-host", socket.gethostname(), Path("mount").resolve())
    with mounted_cluster() as url:
        found = v4.answer(url, 70)
    return {**found, "written_below_the_mount": os.listdir("mount")}, set()


def store_settings(case):
    with v5.cluster(DENSE_MODEL, *v3.F32):
        millctl("config", "set", *SETTINGS)
        run("millctl", "snapshot", "save", "state.mr")
    pack(case, "run/coordinator-1", "state.mr")


def reopen_settings(case):
    def values():
        with v5.cluster(DENSE_MODEL, *v3.F32):
            keys = [setting.partition("=")[0] for setting in SETTINGS]
            return {key: millctl("config", "get", key)["settings"][0]["value"] for key in keys}

    unpack(case)
    found = {"log": values()}
    shutil.rmtree("run")
    run("millctl", "snapshot", "restore", "state.mr", "--dir", "run/coordinator-1", "--id", "1", "--members", "1")
    return {**found, "snapshot": values()}, set()


class Recorder(http.server.BaseHTTPRequestHandler):
    """Notes each completion, and answers it with tokens that tell it from the others."""

    def do_GET(self):
        self.reply("application/json", json.dumps({"data": [{"id": "m"}]}))

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt, count = body["prompt"], body["max_tokens"]
        digest = zlib.crc32(json.dumps(prompt).encode())
        hints = [name for name in SESSION_HEADERS if name in self.headers] + ["mark"] * ("cache_control" in body)
        self.server.sent.append(" ".join([f"{len(prompt)}+{count}", f"{digest:08x}", *hints]))
        choice = {"index": 0, "text": "a", "token_ids": [3 + digest % 280] * count, "finish_reason": "length"}
        chunk = {"choices": [choice], "usage": {"prompt_tokens": len(prompt), "completion_tokens": count}}
        self.reply("text/event-stream", f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n")

    def reply(self, content_type, text):
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


def sent_requests(plan, result):
    """Each plan has one session, so its requests come in order."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        server.sent = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        run("millload", "run", plan, "--url", url, "--model", "m", "--fresh-connections", "--allow-lag", "-o", result)
        server.shutdown()
    return server.sent


def store_plans(case):
    for name, flags in WORKLOADS.items():
        flags += " --scale 0.02 --vocabulary 3..290 --answers real" + " --pause-scale 0.001" * (name == "coding-agents")
        run("millload", "plan", "-o", f"{name}.plan", name, *flags.split())
    sent_requests("coding-agents.plan", "ran")
    pack(case, *Path().glob("*.plan"), "ran/result.json", "ran/requests.jsonl")


def reopen_plans(case):
    unpack(case)
    found = {}
    for name in WORKLOADS:
        run("millload", "plan", "verify", f"{name}.plan")
        found[name] = sent_requests(f"{name}.plan", name)
    run("millload", "report", "ran", "--plan", "coding-agents.plan", "-o", "again")
    stored, again = (json.loads(Path(name, "result.json").read_text()) for name in ("ran", "again"))
    return {**found, "report": list(v3.differences(stored, again, "result"))}, set()


def record_session(url, trace):
    run(
        "millload",
        *[
            "plan",
            "-o",
            "session.plan",
            "rollouts",
            "--sessions",
            "2",
            "--context",
            "9000",
            "--scale",
            "0.05",
            "--vocabulary",
            "3..290",
        ],
    )
    with v4.recording(trace):
        run("millload", "run", "session.plan", "--url", url, "--allow-lag", "-o", "session")


def plan_trace(trace, plan):
    run("millload", "plan", "-o", plan, "trace", trace, "--by-session", *TRACES[trace])


def store_traces(case):
    for path, rows in LOGS.items():
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        with open(path, "w") as log:
            for second, agent, new, cached in rows:
                usage = {"input_tokens": new, "cache_read_input_tokens": cached, "output_tokens": 8}
                row = {"timestamp": f"2026-01-05T10:00:{second:02}Z", "sessionId": "s", "agentId": agent}
                print(
                    json.dumps({**row, "durationMs": 1500, "message": {"id": f"m{second}", "usage": usage}}), file=log
                )
    with v5.cluster(DENSE_MODEL, *v3.F32) as url:
        record_session(url, "recorded.jsonl")
    for trace in TRACES:
        plan_trace(trace, f"{trace}.plan")
    pack(case, *TRACES, *(f"{trace}.plan" for trace in TRACES))


def reopen_traces(case):
    """The stored plan proves the lengths and the sharing, and a new one shows the sessions and their pauses."""
    unpack(case)
    found = {}
    for trace in TRACES:
        run("millload", "plan", "verify", f"{trace}.plan", "--against", trace)
        plan_trace(trace, "today.plan")
        turns = json_lines("today.plan")[1:]
        found[trace] = sorted(f"turn {turn.get('turn', 0)} after {turn.get('after_ms', 0)} ms" for turn in turns)
    return found, set()


def fit(device, out):
    run("millload", "timing", "fit", *TABLES, "--model", "deepseek-v3.2", "--device", device, "-o", out)
    return json.loads(Path(out).read_text())


def store_device(case):
    for name, text in TABLES.items():
        Path(name).write_text(text)
    fit("h100", "device.json")
    pack(case, *TABLES, "device.json")


def reopen_device(case):
    unpack(case)
    return {"datasheet": fit("device.json", "again.json")["datasheet"]}, set()


def doctor():
    """A busy machine can give it findings, and so another exit code."""
    command = [v3.BINARIES / "millctl", "doctor", "-o", "json"]
    return json.loads(subprocess.run(command, capture_output=True, timeout=v3.WAIT_S, check=False).stdout)


def tool_images(url):
    """Whether a model for text serves an image in a tool's result, in each API."""
    data_url = f"data:image/png;base64,{PNG_START}"
    block = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG_START}}
    result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "toolu_1", "content": [block]}]}
    output = {**v3.TOOL_ITEMS[-1], "output": [{"type": "input_image", "image_url": data_url}]}
    tool = {
        "role": "tool",
        "tool_call_id": "call_1",
        "content": [{"type": "image_url", "image_url": {"url": data_url}}],
    }
    replies = {
        "messages": v5.message(url, [*v5.TOOL_TURN[:2], result]),
        "responses": v3.respond(url, [*v3.TOOL_ITEMS[:2], output]),
        "chat": call(url + "/v1/chat/completions", {"messages": [v5.QUESTION, tool], "max_tokens": 1}),
    }
    return {name: "usage" in reply for name, reply in replies.items()}


def proxy_protocol(url):
    """The protocol that `millproxy` chooses over TLS. Only that is asked, so any certificate will do."""
    run("millctl", "certs", "init", "--cluster", "local", "--dir", "pki")
    run("millctl", "certs", "issue", "--dir", "pki", "--role", "coordinator", "--name", "proxy")
    port = v3.free_port()
    flags = f"--listen 127.0.0.1:{port} --gateways {url.partition('//')[2]} --shutdown-delay 0"
    flags += " --tls-cert pki/proxy/cert.pem --tls-key pki/proxy/cert.key"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with v3.started("proxy", *flags.split(), program="millproxy"):
        plain = socket.create_connection(("127.0.0.1", port), v3.WAIT_S)
        with context.wrap_socket(plain) as connection:
            return connection.selected_alpn_protocol()


def reports(_):
    """The settings of `agent-config` follow the agents' versions, so only their address and model are fixed."""
    with v5.chat_cluster("tiny-granite4", "--listen", f"127.0.0.1:{v3.free_port()}") as url:
        record_session(url, "trace.jsonl")
        found = {"tool_images": tool_images(url), "proxy": proxy_protocol(url)}
        settings = {agent: run("millctl", "agent-config", agent) for agent in AGENTS}
        found["agent-config"] = {agent: url in text and '"m"' in text for agent, text in settings.items()}
        found["modalities"] = call(url + "/v1/models")["data"][0]["input_modalities"]
        found["prices"] = (
            "money" in millctl("cache", "report", "--prices", "gpu=2/hour,shared=20/TB/month")["models"][0]
        )
        names = {*paths(doctor()["probes"], "doctor.probes"), *paths(json_lines("trace.jsonl"), "trace")}
        names |= set(paths(millctl("requests", "list"), "requests list"))
        # The parts of a reply's content depend on the sampled tokens.
        names |= {name for name in v3.offered(url) if not name.startswith("reply ") or "/v1/models" in name}
    shown = millctl("model", "show", str(v3.DATA / "tiny-qwen4-moe-multimodal"), "--device", "RTX-5090")
    return found, names | set(filter(NEW_MODEL_FIELDS.search, paths(shown, "model show")))


def options(case):
    schema = (v3.PROJECT / "deploy/helm/millrace/values.schema.json").read_text()
    keys = [setting.partition("=")[0] for setting in SETTINGS]
    targets = re.findall(r"^(test-hosts|test-nfs):", (v3.PROJECT / "Makefile").read_text(), re.MULTILINE)
    found = {f"chart takes {key}": f'"{key}"' in schema for key in keys}
    return found, v5.options(case)[1] | {f"make {target}" for target in targets}


# What stores each case, and what observes it.
CASES = {
    **dict.fromkeys(KV_CASES, (store_kv, reopen_kv)),
    "fresh": (store_fresh, reopen_fresh),
    "mount": (store_mount, reopen_mount),
    "settings": (store_settings, reopen_settings),
    "plans": (store_plans, reopen_plans),
    "traces": (store_traces, reopen_traces),
    "device": (store_device, reopen_device),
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
    return f"{len(cases)} cases and {len(names)} new names of aff6652 are whole"


def record(cases):
    if run("millctl", "--version").split() != ["millctl", "0.6.0"]:
        raise Broken("--record needs the binaries of aff6652, which are version 0.6.0")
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
