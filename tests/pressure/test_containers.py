"""`millctl` as containers and company networks run it."""

import gzip
import json
import os
import signal
import socket
import subprocess
from pathlib import Path

from common import ClusterTest, client, pressure

# isort: split
from cluster import BIN, Process, wait_for

MOCK = "--checksum-engine 0"
SERVE = f"--served-model-name model --host 127.0.0.1 --port 0 {MOCK}"


class Containers(ClusterTest):
    def test_process_1_ends_at_sigterm_during_its_download(self):
        with socket.create_server(("127.0.0.1", 0)) as hub:
            hub.settimeout(client.TIMEOUT_S)
            env = {"PATH": os.environ["PATH"], "HOME": str(self.cluster.folder)}
            env["HF_ENDPOINT"] = f"http://127.0.0.1:{hub.getsockname()[1]}"
            words = f"unshare --user --map-root-user --pid --kill-child {BIN}/millctl serve org/model {SERVE}"
            with Process(words, env) as container, hub.accept()[0]:
                children = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text().split()
                (first,) = [pid for pid in children if Path(f"/proc/{pid}/comm").read_text() == "millctl\n"]
                os.kill(int(first), signal.SIGTERM)
                self.assertEqual(container.exit_code(), 128 + signal.SIGTERM)

    def test_a_server_is_found_without_a_writable_home(self):
        env = {"PATH": os.environ["PATH"], "HOME": "/proc/none", "TMPDIR": str(self.cluster.folder)}
        with Process(f"{BIN}/millctl serve {self.model} {SERVE}", env) as server:
            port = server.ready().rstrip("/").rpartition(":")[2]
            command = [BIN / "millctl", "cluster", "status", "--port", port]
            found = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
            self.assertEqual(found.returncode, 0, found.stderr)

            # Another user could have written such a folder.
            (notes,) = self.cluster.folder.glob("millrace-clusters-*")
            notes.chmod(0o777)
            refused = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
            self.assertIn("no server", refused.stderr)

    def test_a_low_limit_on_open_files_gets_a_warning(self):
        words = f"prlimit --nofile=1024 {BIN}/millctl serve {self.model} {SERVE} --dir {self.cluster.folder}/state"
        with Process(words, {**os.environ, **self.cluster.admin}) as server:
            wait_for("the warning", lambda: "1024 open files allows 341 connections" in server.log(), [server])

    def test_a_batch_job_avoids_the_proxy_for_loopback_and_names_the_flag_for_its_model(self):
        pressure.serve(self.cluster, self.model, MOCK)
        source = self.cluster.folder / "in.jsonl"
        line = {"custom_id": "a", "url": "/v1/completions", "body": {"model": "x", "prompt": "a"}}
        source.write_text(json.dumps(line))
        url = self.cluster.url.replace("127.0.0.1", "localhost")
        command = [BIN / "millctl", "run-batch", "-i", source, "-o", f"{source}.out", "--url", url]

        with socket.create_server(("127.0.0.1", 0)) as proxy:
            env = {**self.cluster.admin, "http_proxy": f"http://127.0.0.1:{proxy.getsockname()[1]}"}
            failed = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120, check=False)
            self.assertEqual((failed.returncode, "`--model model`" in failed.stderr), (1, True), failed.stderr)
            subprocess.run([*command, "--model", "model"], env=env, capture_output=True, timeout=120, check=True)

    def test_a_compressed_body_is_refused_by_its_header(self):
        pressure.serve(self.cluster, self.model, MOCK)
        body = gzip.compress(json.dumps(pressure.chat(0, 10, 2)).encode())
        status, text = client.fetch(f"{self.cluster.url}/v1/chat/completions", body, {"content-encoding": "gzip"})
        self.assertEqual((status, "Content-Encoding: gzip" in text), (415, True))
