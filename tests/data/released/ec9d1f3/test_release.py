"""Do today's binaries still read what commit ec9d1f3 stored, and still have the names that its user docs show?

Run from the project's root, with the binaries in target/release or $MILLRACE_BIN. README.md describes the cases.
"""

import contextlib
import csv
import functools
import http.server
import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import threading
import time
import urllib.error
import urllib.request
import zlib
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


# The scripts of 0.7.0, 0.6.0, 0.5.0, 0.4.0 and 0.3.0.
v7 = load(FIXTURE.parent / "e070c7a")
v6, v5, v4, v3 = v7.v6, v7.v5, v7.v4, v7.v3
v5.FIXTURE = v4.FIXTURE = FIXTURE  # `unpack` now reads this folder
unpack, millctl = v5.unpack, v5.millctl
Broken, call, get, run, until = v3.Broken, v3.call, v3.get, v3.run, v3.until

LOG = "run/coordinator-1"
UNREPORTED = Path(LOG, "unreported-usage")
# Every day on which the archives can have been written.
PERIOD = {"since": "2027-01-01", "until": "2027-01-31"}
COLUMNS = ["day", "tenant", "key", "model", "tier"]
AMOUNTS = ["requests", "uncached_tokens", "cached_tokens", "output_tokens", "engine_us"]
STORED_KV = ["disk_kv_gib_hours", "shared_kv_gib_hours"]
MIX = [
    "agents: rollouts --sessions 1 --context 8000 --scale 0.02",
    "chat: random --arrivals constant --rate 20 --requests 4 --prompt 40 --output 4",
    "batch: random --arrivals closed --users 1 --requests 3 --prompt 90 --output 2",
]


def pack(case, *kept):
    def without_owner(member):
        member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", int(member.mtime)
        return member

    with tarfile.open(FIXTURE / f"{case}.tar.gz", "w:gz") as archive:
        for path in filter(os.path.exists, kept):
            archive.add(path, filter=without_owner)


def cluster(*flags):
    return v5.cluster(v7.BASE, *v3.F32, *flags)


def from_log_and_snapshot(case, observe, *flags):
    unpack(case)
    with cluster(*flags) as url:
        found = {"log": observe(url)}
    v7.restore()
    with cluster(*flags) as url:
        found["snapshot"] = observe(url)
    return found


def new_key(*words):
    return re.search(r"mlr-[\w-]+", json.dumps(millctl("tenants", *words)))[0]


def kept_keys():
    return json.loads(Path("keys.json").read_text())


def cluster_version():
    return v7.ask("cluster", "status")["cluster_version"]


def usage_rows():
    """The columns that docs/usage.md names."""
    text = run("millctl", "usage", "--since", PERIOD["since"], "--until", PERIOD["until"], "-o", "csv")
    rows = sorted(csv.DictReader(text.splitlines()), key=lambda row: [row[column] for column in COLUMNS])
    return [" ".join(f"{column}={row[column]}" for column in COLUMNS + AMOUNTS + STORED_KV) for row in rows]


def store_usage(case):
    """Stored KV is sampled every 30 s, and it takes wide pages to count for more than a rounding error."""
    tiers = [*v3.DISK, *v3.SHARED, "--kv-write-delay", "0"]
    with v5.cluster(["tiny-llama-heads-128"], *v3.F32, *tiers) as url:
        keys = {"acme": new_key("create", "acme"), "acme's second": new_key("rotate-key", "acme", "--keep")}
        keys["deleted"] = new_key("create", "deleted")
        v4.completion(url, 40)
        for key in keys.values():
            v4.completion(url, 3000, key=key)
        v4.completion(url, 70, 5, key=keys["acme"], service_tier="flex", n=2)
        for column in STORED_KV:
            until(f"a row has {column}", lambda c=column: any(re.search(rf"{c}=[0.]*[1-9]", r) for r in usage_rows()))
        millctl("tenants", "delete", "deleted", "--yes")
    shutil.rmtree("model")
    with cluster():
        usage_rows()
        run("millctl", "snapshot", "save", "state.mr")
    Path("keys.json").write_text(json.dumps(keys))
    pack(case, LOG, "state.mr", "keys.json")


def reopen_usage(case):
    """No request is sent and no KV is stored, so the rows do not grow."""

    def usage(url):
        query = f"since={PERIOD['since']}&until={PERIOD['until']}&by=tenant"
        own = call(f"{url}/v1/usage?{query}", key=kept_keys()["acme"])
        (rows,) = (value for value in own.values() if isinstance(value, list) and value and isinstance(value[0], dict))
        own_rows = [{column: row[column] for column in ["tenant", *AMOUNTS]} for row in rows]
        return {"rows": usage_rows(), "acme": own_rows, "cluster_version": cluster_version()}

    return from_log_and_snapshot(case, usage)


def store_unreported(case):
    """A cluster that is held below version 7 takes no report, so its gateway keeps them in a file."""
    os.environ["MILLRACE_PROTOCOL_MAX"] = "6"
    with cluster() as url:
        key = new_key("create", "acme")
        v4.completion(url, 70, key=key)
        v4.completion(url, 40)
        if cluster_version() >= 7:
            raise Broken("the cluster version was not held")
    del os.environ["MILLRACE_PROTOCOL_MAX"]
    if not UNREPORTED.exists():
        raise Broken("the gateway kept no usage")
    pack(case, LOG)


def reopen_unreported(case):
    """The second start finds the file again, as if the first had been killed before it could delete it."""
    unpack(case)
    reports, found = UNREPORTED.read_bytes(), {}
    for start in ("first", "again"):
        UNREPORTED.write_bytes(reports)
        with cluster():
            found[start] = {"rows": usage_rows(), "cluster_version": cluster_version()}
    return found


def store_tenants(case):
    with cluster() as url:
        keys = {"first": new_key("create", "acme", "--running-max", "7", "--prompt-tokens-per-minute", "900000")}
        keys["revoked by digest"] = new_key("rotate-key", "acme", "--keep")
        v4.completion(url, 40, key=keys["first"])
        usage_rows()
        # From cluster version 7 on, another kind of entry adds a key.
        keys |= {name: new_key("rotate-key", "acme", "--keep") for name in ("revoked by key", "last")}
        millctl("tenants", "revoke-key", "acme", millctl("tenants", "keys", "acme")["keys"][1]["digest"])
        millctl("tenants", "revoke-key", "acme", keys["revoked by key"])
        millctl("tenants", "set", "acme", "--uncached-tokens-per-minute", "200000", "--limit-scope", "cluster")
        millctl("tenants", "create", "chat", "--slo", "ttft=90s,tpot=4s", "--weight", "3")
        millctl("tenants", "create", "returned", "--slo", "ttft=1s,tpot=40ms", "--limit-scope", "cluster")
        millctl("tenants", "set", "returned", "--slo", "default", "--limit-scope", "gateway")
        keys["limited"] = new_key("create", "limited", "--uncached-tokens-per-minute", "20")
        run("millctl", "snapshot", "save", "state.mr")
    Path("keys.json").write_text(json.dumps(keys))
    pack(case, LOG, "state.mr", "keys.json")


def status_of(url, body=None, key="none", method=None):
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {key}"}
    request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=v3.WAIT_S) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def reopen_tenants(case):
    def state(url):
        def status(key, token=5):
            return status_of(url + "/v1/completions", {"prompt": [token] * 200, "max_tokens": 1}, key)[0]

        found = {"tenants": v4.tenants(), "keys": millctl("tenants", "keys", "acme")}
        found["status"] = {name: status(key) for name, key in kept_keys().items()}
        # Its first prompt has put it in debt.
        found["limited again"] = status(kept_keys()["limited"], token=6)
        return found

    return from_log_and_snapshot(case, state)


def store_copies(case):
    """`policy` is added, removed and added again, and `gone` stays removed."""
    with cluster() as url:
        for name, files in (("policy", "plain"), ("gone", "patterns")):
            v7.copy_model(name, [f"lora/{files}"])
            millctl("lora", "add", name, f"{v3.HERE}/{name}")
            millctl("lora", "remove", name)
        until("the copies are deleted", lambda: not list(Path("run/adapters").rglob("log-index")))
        millctl("lora", "add", "policy", f"{v3.HERE}/policy")
        v7.answer(url, "policy", 40)
        run("millctl", "snapshot", "save", "state.mr")
    if len(list(Path("run/adapters").rglob("log-index"))) != 1:
        raise Broken("the copy has no log index")
    pack(case, LOG, "run/adapters", "state.mr")


def reopen_copies(case):
    """The adapter's directory is gone, and the log replays its removal. Each start must leave the copy for the next."""

    def served(url):
        models = sorted(model["id"] for model in call(url + "/v1/models")["data"])
        return {"models": models, "ids": v7.answer(url, "policy", 40)["ids"]}

    found = from_log_and_snapshot(case, served)
    with cluster() as url:
        return {**found, "restarted": served(url)}


def gguf_cluster():
    shutil.copy(v3.DATA / "llama-cpp/qwen3next.gguf", "model.gguf")
    own = f"--host 127.0.0.1 --port {v3.free_port()} --dir run --served-model-name m --kv-blocks 64"
    return v3.started("node", "serve", f"{v3.HERE}/model.gguf", *own.split(), *v7.ON_CPU, *v3.F32, *v3.DISK)


def store_gguf(case):
    with gguf_cluster() as url:
        v4.answer(url, 70)
    pack(case, *v5.KV_FOLDERS)


def reopen_gguf(case):
    unpack(case)
    stored = v5.kv_files()
    with gguf_cluster() as url:
        return v4.answer(url, 70) | v5.faults(stored)


def fingerprints(case):
    """Stored KV, pins and the choice of weights are found by a model's fingerprint."""
    if is_recording():
        names = [path.stem for path in sorted((v3.DATA / "llama-cpp").glob("*.gguf"))]
    else:
        names = list(json.loads((FIXTURE / "released.json").read_text())[case])
    found = {}
    for at in range(0, len(names), v3.MODELS_AT_ONCE):
        address = v7.free_address()
        own = f"--id 1 --name coordinator-1 --cluster local --dir log-{at} --shutdown-delay 0"
        own += f" --listen {address} --peers 1={address}"
        served = [f"--serve={name}={v3.DATA}/llama-cpp/{name}.gguf" for name in names[at : at + v3.MODELS_AT_ONCE]]
        with v3.coordinator(case, address, *v7.certificate("coordinator", "coordinator-1"), *own.split(), *served):
            operator = v7.certificate("admin", "operator")
            run("millctl", "context", "add", f"part-{at}", *operator, "--coordinators", f"1={address}", "--use")
            found |= {model["name"]: model["fingerprint"] for model in v7.ask("cluster", "status")["models"]}
    return found


class Recorder(v6.Recorder):
    """Also notes the key of each request."""

    def do_POST(self):
        with self.server.lock:
            self.server.keys.append(self.headers["Authorization"])
            super().do_POST()


def store_mix(case):
    run("millload", "plan", "-o", "mix.plan", "mix", *MIX, "--vocabulary", "3..290", "--ramp-up", "0")
    with cluster() as url:
        tenants = [workload.partition(":")[0] for workload in MIX]
        Path("keys").write_text("".join(f"{name}={new_key('create', name)}\n" for name in tenants))
        run("millload", "run", "mix.plan", "--url", url, "--tenant-keys", "keys", "--allow-lag", "-o", "ran")
    pack(case, "mix.plan", "keys", "ran/result.json", "ran/requests.jsonl")


def reopen_mix(case):
    unpack(case)
    run("millload", "plan", "verify", "mix.plan")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Recorder) as server:
        server.sent, server.keys, server.lock = [], [], threading.Lock()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        flags = f"--url http://127.0.0.1:{server.server_port} --model m --tenant-keys keys --fresh-connections"
        run("millload", "run", "mix.plan", *flags.split(), "--allow-lag", "-o", "today")
        server.shutdown()
    tenants = {f"Bearer {key}": name for name, key in (line.split("=", 1) for line in Path("keys").read_text().split())}
    found = {"sent": sorted(f"{tenants[key]} {request}" for key, request in zip(server.keys, server.sent))}

    run("millload", "report", "ran", "--plan", "mix.plan", "-o", "again")
    stored, again = (json.loads(Path(name, "result.json").read_text()) for name in ("ran", "again"))
    for tenant in stored["tenants"]["each"]:
        del tenant["engines"], tenant["share"]  # requests.jsonl lacks the engine times
    return {**found, "report": list(v3.differences(stored, again, "result"))}


# The names that the user docs show. A line of names.txt is a kind and a name.

PROGRAMS = ["millctl", "coordinator", "prefill-node", "decode-node", "millproxy", "millload"]
CHART = v3.PROJECT / "deploy/helm/millrace"
CHANGE_LOGS = [v3.PROJECT / "CHANGELOG.md", v3.PROJECT / "docs/upgrades.md"]
SOURCES = ["crates/*/src", "coordinator/src", "kernels/src", "kernels/simd/src", "deploy/helm/millrace/templates"]
SCRIPTS = ["Makefile", "deploy/fetch.py", "deploy/download.py"]
LOG_LEVEL = "info,millrace_node::serve=debug,coordinator::dispatch=debug"
UNKNOWN = "no-such-name"
# docs/api.md has these routes beside those of /openapi.json.
PLAIN_ROUTES = ["/health", "/livez", "/metrics", "/openapi.json", "/ping", "/readyz", "/ui", "/version"]
# These have a series only during a fault, which a busy machine can cause.
FAULT_METRICS = ["millrace_node_engine_slowdown", "millrace_node_unreached_receivers", "millrace_model_slo_unmeetable"]
PLAIN_WORDS = ["handover", "objective"]


def outcome(*words):
    """The exit code and all that is printed."""
    command = [v3.BINARIES / words[0], *words[1:]]
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=v3.WAIT_S, check=False
    )
    return done.returncode, done.stdout + done.stderr


@functools.cache
def help_of(command):
    code, text = outcome(*command.split(), "--help")
    return "" if code else text


def has_word(text, word):
    return re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text) is not None


def takes_flag(name):
    """A flag that has left the help may live on as an alias. Then it does not fare as an unknown one does."""
    command, _, flag = name.rpartition(" ")
    if re.search(rf"(^ +(-\w, )?|\[alias(es)?: [^]]*){re.escape(flag)}(?![\w-])", help_of(command), re.MULTILINE):
        return True
    code, text = outcome(*command.split(), flag, "--help", "--help")
    return bool(help_of(command)) and (code == 0 or "value" in text.partition("\n")[0])


def serve_takes(flag):
    """`serve` sorts vLLM's flags before it looks for its model, so a missing model shows that it took the flag."""
    return any(UNKNOWN in outcome("millctl", "serve", f"./{UNKNOWN}", *words)[1] for words in ([flag], [flag, "1"]))


@functools.cache
def source_words():
    """The words of the product's source, without its comments and tests."""
    paths = [path for pattern in SOURCES for folder in v3.PROJECT.glob(pattern) for path in folder.rglob("*.*")]
    words = set()
    for path in paths + [v3.PROJECT / name for name in SCRIPTS]:
        if path.is_file() and not re.search(r"\btests\b|_tests\b", str(path.relative_to(v3.PROJECT))):
            text = re.sub(r"^\s*//.*", "", path.read_text(errors="replace"), flags=re.MULTILINE).partition(
                "\nmod tests {"
            )[0]
            words |= {*re.findall(r"[\w-]+", text), *re.findall(r"\w+", text)}
            words |= {name.replace(".", "_") for name in re.findall(r'"(millrace\.[\w.]+)"', text)}
    return words


def spellings(metric):
    """The source may leave a metric's prefix and unit to its registry."""
    stems = {metric, metric.removeprefix("millrace_"), metric.removeprefix("millrace_node_")}
    return stems | {re.sub(r"_(total|seconds)$", "", stem) for stem in stems}


def chart_values(schema, path="", root=None):
    """Every value that the chart's schema accepts. Those of a model are below `models`, without its name."""
    root = root or schema
    if "$ref" in schema:
        *_, group, name = schema["$ref"].split("/")
        yield from chart_values(root[group][name], path, root)
    for part in schema.get("allOf", []) + [schema.get("additionalProperties"), schema.get("items")]:
        if isinstance(part, dict):
            yield from chart_values(part, path, root)
    for key, inner in schema.get("properties", {}).items():
        yield path + key
        if isinstance(inner, dict):
            yield from chart_values(inner, f"{path}{key}.", root)


def api_fields(value):
    if isinstance(value, dict):
        yield from value.get("properties", {})
    for inner in value.values() if isinstance(value, dict) else value if isinstance(value, list) else []:
        yield from api_fields(inner)


@contextlib.contextmanager
def whole_cluster():
    """A coordinator, a node of each role and the proxy, after a disaggregated request. Gives the URL of each port."""
    ports = {name: v7.free_address() for name in ("api", "coordinator", "prefill", "decode", "proxy", "proxied")}
    v7.copy_model("model", v7.BASE)
    opened = ["--allow-runtime-lora-updating", "--allow-prefix-cache-reset"]
    os.environ["MILLRACE_LOG"] = LOG_LEVEL
    with contextlib.ExitStack() as stack:
        stack.callback(os.environ.pop, "MILLRACE_LOG")
        flags = ["--health", ports["coordinator"], "--route", "split", *opened]
        _, peers = stack.enter_context(v7.coordinators([ports["api"]], "model", *flags))
        for role in ("prefill", "decode"):
            own = f"--coordinators {peers} --listen 127.0.0.1:0 --health {ports[role]} --kv-blocks 64 --kv-disk {role}"
            words = [*v7.member_flags(role, f"{role}-1", "model"), *own.split(), *v3.F32, *v3.DISK, *v7.ON_CPU]
            wait_for = stack.enter_context(v3.running(role, f"{role}-node", *words, "--shutdown-timeout", "1"))
            wait_for(lambda role=role: v3.responds(f"http://{ports[role]}/readyz"))
        own = f"--listen {ports['proxied']} --gateways {ports['api']} --health {ports['proxy']} --shutdown-delay 0"
        wait_for = stack.enter_context(v3.running("proxy", "millproxy", *own.split()))
        wait_for(lambda: v3.responds(f"http://{ports['proxy']}/readyz"))
        millctl("tenants", "create", "acme")
        run("millctl", "config", "set", "auth.required=false")
        for _ in range(2):
            v4.completion(f"http://{ports['proxied']}", 70)
            time.sleep(1.5)  # the nodes report each second
        yield {name: f"http://{address}" for name, address in ports.items()}


@contextlib.contextmanager
def product():
    """Gives, for each kind of name, a function that says whether today's product has it. Also gives the URLs."""

    def has_route(name):
        method, path = name.split()
        body = {UNKNOWN: 1} if method == "POST" else None
        answers = [status_of(urls["api"] + p.replace("{id}", "m"), body, method=method) for p in (path, f"/{UNKNOWN}")]
        codes = [(status, re.findall(r'"code": ?"(\w+)"', text)) for status, text in answers]
        return codes[0] != codes[1] and codes[0][0] != 405

    with whole_cluster() as urls:
        series = "".join(get(f"{url}/metrics") for name, url in urls.items() if name != "proxied")
        fields = set(api_fields(call(urls["api"] + "/openapi.json")))
        values = set(chart_values(json.loads((CHART / "values.schema.json").read_text())))
        settings = run("millctl", "config", "get")
        logs = "".join(path.read_text() for path in Path().glob("*.log"))
        has = {
            "command": lambda name: bool(help_of(name)),
            "flag": takes_flag,
            "vllm-flag": serve_takes,
            "variable": lambda name: name in source_words() or any(has_word(help_of(p), name) for p in PROGRAMS),
            "route": has_route,
            "field": fields.__contains__,
            "setting": lambda name: has_word(settings, name) or outcome("millctl", "config", "get", name)[0] == 0,
            "metric": lambda name: re.search(rf"^# TYPE {name} ", series, re.MULTILINE) is not None,
            "rare-metric": lambda name: not source_words().isdisjoint(spellings(name)),
            "log-target": lambda name: name in logs,
            "chart": values.__contains__,
            "alert": lambda name: has_word((CHART / "files/alerts.yaml").read_text(), name),
            "make": lambda name: (
                re.search(rf"^{name}:", (v3.PROJECT / "Makefile").read_text(), re.MULTILINE) is not None
            ),
            "word": lambda name: name in source_words(),
        }
        yield has, urls


def change_log_lines():
    """Each line by a checksum that does not depend on the page that has it."""
    lines = [line for path in CHANGE_LOGS if path.exists() for line in path.read_text().splitlines() if "`" in line]
    return {zlib.crc32(re.sub(r"\]\([^)]*\)", "]", line).encode()): line for line in lines}


def documented_names(_):
    """A name may go if a new line of the change log has it, as code. Whether users gain by that is for a
    reader to judge."""
    listed = [line.split(" ", 1) for line in (FIXTURE / "names.txt").read_text().splitlines()]
    released = {int(name) for kind, name in listed if kind == "change-log-line"}
    news = "".join(line for checksum, line in change_log_lines().items() if checksum not in released)
    code = " ".join(re.findall(r"`([^`]+)`", news))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(help_of, [name for kind, name in listed if kind == "command"]))
    with product() as (has, _):
        gone = [(kind, name) for kind, name in listed if kind in has and not has[kind](name)]
    announced = [f"{kind} {name}" for kind, name in gone if has_word(code, name.split()[-1])]
    if announced:
        print("gone, with a step in the change log:", ", ".join(announced))
    if silent := [f"{kind} {name}" for kind, name in gone if f"{kind} {name}" not in announced]:
        raise Broken(f"{len(silent)} documented names are gone: {', '.join(silent[:40])}")
    return {}


def cli_names():
    """What docs/cli shows for each command."""
    for program in PROGRAMS:
        page = "prefill-node" if program == "decode-node" else program
        text = (v3.PROJECT / f"docs/cli/{page}.md").read_text().replace(page, program)
        sections = dict(re.findall(r"^#+ (.*)\n((?:(?!#).*\n)*)", text, re.MULTILINE))
        shared = sections.pop(f"{program} shared options", "").splitlines()
        for command, section in sections.items():
            yield "command", command
            taken = re.findall(r"`(--[\w-]+)`", "".join(re.findall(r"^\[Shared options.*", section, re.MULTILINE)))
            rows = [row for row in shared if any(has_word(row.partition("` |")[0], flag) for flag in taken)]
            for row in rows + section.splitlines():
                spelled = re.findall(r"^\| `(-[^`<\[]*)", row) + re.findall(r"\[alias(?:es)?: ([^]]*)", row)
                yield from (
                    ("flag", f"{command} {flag}") for flag in re.findall(r"(?<![\w-])--?\w[\w-]*", " ".join(spelled))
                )


def store_names(_):
    """Lists each name of the user docs that the release has. The docs also show names of other programs."""
    pages = [v3.PROJECT / "README.md", CHART / "README.md", *(v3.PROJECT / "docs").glob("*.md")]
    pages += (v3.PROJECT / "docs/cli").glob("*.md")
    prose = "".join(page.read_text() for page in pages if page.name != "testing.md")
    text = prose + (CHART / "values.yaml").read_text()
    code = " ".join(re.findall(r"`([^`\n]+)`", prose))
    dashboards = "".join(path.read_text() for path in (CHART / "files").iterdir())
    metrics = re.findall(r"\b(?:millrace_|gen_ai_|vllm:)\w*[a-z]\b(?!_?\*)", text + dashboards)
    metrics = {re.sub(r"_(bucket|sum|count)$", "", name) for name in metrics}
    values = chart_values(json.loads((CHART / "values.schema.json").read_text()))
    vllm_flags = re.findall(
        r"`(--[\w-]+)", (v3.PROJECT / "docs/from-vllm.md").read_text().partition("## Flags that are refused")[0]
    )
    names = set(cli_names())

    with product() as (has, urls):
        api = call(urls["api"] + "/openapi.json")
        routes = [f"{method.upper()} {path}" for path, methods in api["paths"].items() for method in methods]
        vllm_metrics = re.findall(
            r"^# TYPE (vllm:\S+)", get(urls["api"] + "/metrics") + get(urls["decode"] + "/metrics"), re.MULTILINE
        )
        shown = {
            "vllm-flag": [flag for flag in vllm_flags if ("flag", f"millctl serve {flag}") not in names],
            "variable": re.findall(r"(?<![<\w])[A-Z][A-Z0-9]+_[A-Z0-9_]*[A-Z0-9]\b", text),
            "route": [*routes, *(f"GET {path}" for path in PLAIN_ROUTES)],
            "field": api_fields(api),
            "setting": [setting["key"] for setting in millctl("config", "get")["settings"]],
            "metric": {*metrics, *vllm_metrics} - set(FAULT_METRICS),
            "rare-metric": [name for name in metrics if name in FAULT_METRICS or not has["metric"](name)],
            "log-target": re.findall(r"(\w+::\w+)=debug", text) + ["coordinator::audit"],
            "chart": [value for value in values if has_word(text, value.split(".")[-1])],
            "alert": re.findall(r"`(Millrace[A-Z]\w+)`", text),
            "make": re.findall(r"\bmake ([a-z][a-z-]+)", text),
            "word": [*re.findall(r"(?<![\w./:-])(?:x-[a-z-]+|[a-z]+(?:_[a-z0-9]+)+)(?![\w./:*-])", code), *PLAIN_WORDS],
        }
        shown["word"] = set(shown["word"]) - metrics - set(api_fields(api)) - {"non_exhaustive"}
        names |= {(kind, name) for kind, found in shown.items() for name in set(found) if has[kind](name)}
    names |= {("change-log-line", checksum) for checksum in change_log_lines()}
    (FIXTURE / "names.txt").write_text("".join(sorted(f"{kind} {name}\n" for kind, name in names)))


# What stores each case, and what observes it.
CASES = {
    "usage": (store_usage, reopen_usage),
    "unreported": (store_unreported, reopen_unreported),
    "tenants": (store_tenants, reopen_tenants),
    "copies": (store_copies, reopen_copies),
    "gguf": (store_gguf, reopen_gguf),
    "fingerprints": (None, fingerprints),
    "mix": (store_mix, reopen_mix),
    "names": (store_names, documented_names),
}


def is_recording():
    return sys.argv[1:2] == ["--record"]


def record(cases):
    """The release calls itself 0.8.0, as 691ea50 does, so only the checkout can tell them apart."""
    if not subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).startswith(FIXTURE.name):
        raise Broken(f"--record needs a checkout of {FIXTURE.name}, and its binaries")
    path = FIXTURE / "released.json"
    for case in cases:
        store, observe = CASES[case]
        if store:
            with v4.scratch():
                store(case)
        with v4.scratch():
            found = observe(case)
        released = json.loads(path.read_text()) if path.exists() else {}
        text = json.dumps(released | {case: found}, indent=1)
        path.write_text(re.sub(r"\[\s+([\d,\s]+?)\s+\]", lambda ids: f"[{' '.join(ids[1].split())}]", text) + "\n")


if __name__ == "__main__":
    if is_recording():
        sys.exit(record(sys.argv[2:] or CASES))
    sys.exit(v3.main(__doc__, FIXTURE, {case: observe for case, (_, observe) in CASES.items()}, v4.scratch))
