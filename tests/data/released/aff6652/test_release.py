"""Do today's binaries still read what commit aff6652 (0.6.0) stored?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import http.server
import importlib.util
import json
import os
import shutil
import socket
import sys
import threading
import zlib
from pathlib import Path

FIXTURE = Path(__file__).resolve().parent


def load(folder):
    sys.dont_write_bytecode = True
    (path,) = folder.glob("*.py")
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# The scripts of 0.5.0, 0.4.0 and 0.3.0.
v5 = load(FIXTURE.parent / "45970d4")
v4, v3 = v5.last, v5.old
v5.FIXTURE = v4.FIXTURE = FIXTURE  # `unpack` now reads this folder
unpack, run = v5.unpack, v3.run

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
WORKLOADS = ["rollouts", "documents", "coding-agents"]
SESSION_HEADERS = ["x-session-id", "x-claude-code-session-id", "x-claude-code-agent-id"]
TRACES = {"recorded.jsonl": [], "logs": ["--block-tokens", "512"]}
# Made-up times, in each new kind of table.
TABLES = ["experts.csv", "exchange.csv", "latent.csv"]


def json_lines(path):
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def kv_cluster(case):
    model, tier, _ = KV_CASES[case]
    return v3.serve("node", [model], "--served-model-name", "m", "--kv-blocks", "64", *v3.F32, *tier)


def reopen_kv(case):
    unpack(case)
    stored = v5.kv_files()
    with kv_cluster(case) as url:
        return v4.answer(url, KV_CASES[case][2]) | v5.faults(stored)


def shared_cluster(weight_format):
    return v5.cluster(DENSE_MODEL, *v3.SHARED, *v4.BF16, *v5.FORMATS[weight_format])


def reopen_fresh(case):
    """A copy can make records older than their format's note. Only `MODEL.fresh` then tells them from 0.4.0's."""
    unpack(case)
    stored = v5.kv_files()
    for path in stored:
        os.utime(path, (path.stat().st_mtime - 600,) * 2)
    with shared_cluster("bf16-q8_0") as url:
        found = {"hit_of_another_format": v4.answer(url, 70)["cached"]}
    with shared_cluster("f32-file") as url:
        return found | v4.answer(url, 70) | v5.faults(stored)


def mounted_cluster():
    """A note is named after the tier's path, so that path is the same in every run."""
    return v5.cluster(DENSE_MODEL, *v3.F32, "--kv-shared", f"{v3.HERE}/mount/kv", "--kv-shared-size", "64MiB")


def move_notes(source, target, mount_point):
    for note in (MOUNT_NOTES / source).rename(MOUNT_NOTES / target).iterdir():
        note.unlink()
        note.symlink_to(mount_point)


def reopen_mount(case):
    """The machine starts without the mount. The node must serve, and leave the bare directory empty."""
    unpack(case)
    Path("mount").mkdir()
    move_notes("this-host", socket.gethostname(), Path("mount").resolve())
    with mounted_cluster() as url:
        found = v4.answer(url, 70)
    return {**found, "written_below_the_mount": os.listdir("mount")}


def reopen_settings(case):
    def values():
        with v5.cluster(DENSE_MODEL, *v3.F32):
            return v4.settings()

    unpack(case)
    found = {"log": values()}
    shutil.rmtree("run")
    run("millctl", "snapshot", "restore", "state.mr", "--dir", "run/coordinator-1", "--id", "1", "--members", "1")
    return {**found, "snapshot": values()}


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


def reopen_plans(case):
    unpack(case)
    found = {}
    for name in WORKLOADS:
        run("millload", "plan", "verify", f"{name}.plan")
        found[name] = sent_requests(f"{name}.plan", name)
    run("millload", "report", "ran", "--plan", "coding-agents.plan", "-o", "again")
    stored, again = (json.loads(Path(name, "result.json").read_text()) for name in ("ran", "again"))
    return {**found, "report": list(v3.differences(stored, again, "result"))}


def plan_trace(trace, plan):
    run("millload", "plan", "-o", plan, "trace", trace, "--by-session", *TRACES[trace])


def reopen_traces(case):
    """The stored plan proves the lengths and the sharing, and a new one shows the sessions and their pauses."""
    unpack(case)
    found = {}
    for trace in TRACES:
        run("millload", "plan", "verify", f"{trace}.plan", "--against", trace)
        plan_trace(trace, "today.plan")
        turns = json_lines("today.plan")[1:]
        found[trace] = sorted(f"turn {turn.get('turn', 0)} after {turn.get('after_ms', 0)} ms" for turn in turns)
    return found


def fit(device, out):
    run("millload", "timing", "fit", *TABLES, "--model", "deepseek-v3.2", "--device", device, "-o", out)
    return json.loads(Path(out).read_text())


def reopen_device(case):
    unpack(case)
    return {"datasheet": fit("device.json", "again.json")["datasheet"]}


CASES = {
    **dict.fromkeys(KV_CASES, reopen_kv),
    "fresh": reopen_fresh,
    "mount": reopen_mount,
    "settings": reopen_settings,
    "plans": reopen_plans,
    "traces": reopen_traces,
    "device": reopen_device,
}


if __name__ == "__main__":
    sys.exit(v3.main(__doc__, FIXTURE, CASES, v4.scratch))
