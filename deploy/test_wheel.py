"""Installs the wheel of the programs in MILLRACE_BIN as users do, and serves from it. Needs wheel/install-tools."""

import contextlib
import functools
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import unittest
import zipfile
from pathlib import Path

sys.path.extend(str(Path(__file__).resolve().parents[1] / "tests" / folder) for folder in ("harness", "cuda"))

import client
import dist
import null_device
from cluster import BIN, Process, reserve_port
from test_packages import TINY, Case

CACHE = Path.home() / ".cache/millrace/wheel"
TOOLS = CACHE / "tools/bin"
PYPI_BYTES_MAX = 100_000_000


def make(*words):
    subprocess.run(["make", *words], cwd=dist.CHECKOUT, check=True, stdout=subprocess.DEVNULL)


@functools.cache
def wheel():
    make("wheel", f"BIN={BIN}")
    return max(dist.CHECKOUT.glob("dist/millrace_llm-*.whl"), key=os.path.getmtime)


class Installed(Case):
    """The programs run with an empty HOME, and with a PATH that has neither Rust nor Python."""

    def setUp(self):
        super().setUp()
        self.env["PATH"] = str(self.dir / "home")
        shutil.copytree(TINY, self.dir / TINY.name)

    def install(self, *words, **env):
        """Installers keep the caller's index settings."""
        uv = {"UV_CACHE_DIR": str(CACHE / "uv"), "UV_PYTHON": sys.executable}
        uv |= {"UV_TOOL_DIR": str(self.dir / "tools"), "UV_TOOL_BIN_DIR": str(self.dir / "bin")}
        env = os.environ | uv | env
        done = subprocess.run(words, env=env, cwd=self.dir, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    @contextlib.contextmanager
    def running(self, command, **env):
        """Gives the process once it is ready. It must stop cleanly on SIGTERM."""
        with Process(command, self.env | env, self.dir) as process:
            process.ready()
            yield process
            self.assertEqual(process.stop(), 0, process.log())

    def assert_serves(self, millctl):
        with self.running([millctl, "serve", TINY.name, "--dtype=f32", "--http=127.0.0.1:0"]) as server:
            self.assert_answers(server.ready(), TINY.name)


class Pip(Installed):
    def unit(self, name, millctl, **settings):
        """Verifies an installed unit. Returns the command that it would run with these settings."""
        [source] = self.dir.glob(f"venv/lib/*/site-packages/millrace_llm/share/systemd/millrace-{name}.service")
        unit = self.dir / source.name
        unit.write_text(source.read_text())
        settings["MILLCTL"] = str(millctl)
        # It exits with 0 after most warnings.
        self.assertEqual(self.command(shutil.which("systemd-analyze"), "verify", unit), "")
        [start] = re.findall("^ExecStart=(.*)", unit.read_text(), re.MULTILINE)
        return shlex.split(re.sub(r"\$\{?(\w+)\}?", lambda found: settings[found[1]], start))

    def test_a_new_environment_serves_and_joins_with_the_units_commands(self):
        self.assertRegex(wheel().name, rf"-py3-none-manylinux_2_\d+_{platform.machine()}\.whl$")
        self.install(sys.executable, "-m", "venv", "venv")
        self.install("venv/bin/pip", "install", "--no-compile", wheel())
        millctl = self.dir / "venv/bin/millctl"
        for program in dist.PROGRAMS:
            self.assertIn(wheel().name.split("-")[1], self.command(millctl.with_name(program), "--version"))
        self.assertIn("Getting started", self.command(millctl, "docs"))
        self.command(millctl, "docs", "absent", code=5)
        self.assertIn("tiny-deepseek-v3", self.command(millctl, "gpu-check", "--device=cpu", "--no-speed"))

        address = f"127.0.0.1:{reserve_port()}"
        flags = f"--dtype f32 --http 127.0.0.1:0 --listen {address}"
        with self.running(self.unit("serve", millctl, MODEL=TINY.name, FLAGS=flags)) as server:
            token = re.search(r"--token (\S+)", server.log())[1]
            join = self.unit("join", millctl, ADDRESS=address, FLAGS="--name second")
            # A restart has the same settings.
            for _ in range(2):
                with self.running(join, MILLRACE_JOIN_TOKEN=token):
                    self.assertIn("second", self.command(millctl, "nodes", "list"))
                    self.assert_answers(server.ready(), TINY.name)

    def test_the_wheel_names_no_library_of_the_builder(self):
        with zipfile.ZipFile(wheel()) as archive:
            for node in dist.NODES:
                path = archive.extract(f"millrace_llm/bin/{node}", self.dir)
                self.assertIn("[$ORIGIN/../lib]", self.command(shutil.which("readelf"), "--dynamic", path))

    def test_a_node_without_torch_says_so(self):
        self.install(sys.executable, "-m", "venv", "venv")
        self.install("venv/bin/pip", "install", "--no-deps", wheel())
        self.assertIn("torch is not installed", self.command("venv/bin/decode-node", "--help", code=1))


class ReleaseSize(unittest.TestCase):
    """Needs programs of the release profile."""

    def test_the_wheel_is_within_the_limit_of_pypi(self):
        self.assertLess(wheel().stat().st_size, PYPI_BYTES_MAX)


class Tools(Installed):
    def test_uv_installs_the_wheel(self):
        self.install(TOOLS / "uv", "tool", "install", wheel())
        self.assert_serves(self.dir / "bin/millctl")

    def test_pipx_installs_the_wheel(self):
        places = {"PIPX_HOME": str(self.dir / "pipx"), "PIPX_BIN_DIR": str(self.dir / "bin")}
        places |= {"PIPX_MAN_DIR": str(self.dir / "man"), "PIP_NO_COMPILE": "0"}
        self.install(TOOLS / "pipx", "install", wheel(), **places)
        self.assert_serves(self.dir / "bin/millctl")

    def test_uv_installs_from_a_git_url(self):
        """With MILLRACE_BIN, so that it does not compile the workspace again."""
        clone = Path(os.environ.get("GIT_CLONE") or dist.CHECKOUT).resolve()
        self.install(TOOLS / "uv", "tool", "install", f"git+{clone.as_uri()}", MILLRACE_BIN=str(BIN))
        self.assert_serves(self.dir / "bin/millctl")

    def test_the_workflows_pass_actionlint(self):
        path = f"{CACHE / 'actionlint/bin'}:{os.environ['PATH']}"
        self.command("actionlint", *dist.CHECKOUT.glob(".github/workflows/*.yml"), PATH=path)


class CudaExtra(Installed):
    def test_two_null_devices_serve_with_only_installed_libraries(self):
        make("wheel-cuda")
        self.install(TOOLS / "uv", "tool", "install", f"{wheel()}[cuda]", "--find-links", wheel().parent)
        model, traces = (Path(tempfile.mkdtemp(dir=self.dir)) for _ in range(2))
        null_device.sparse_llama(model, null_device.LLAMA_8B | {"num_hidden_layers": 1})
        env = null_device.environment("H100", traces)
        del env["MILLRACE_LIBTORCH_CUDA"]
        serve = [self.dir / "bin/millctl", "serve", model, "--served-model-name=model", "--http=127.0.0.1:0"]
        serve += ["--device=cuda:0", "-tp", "2", "--kv-blocks=64", "--max-model-len=512", "--max-num-seqs=2"]
        with self.running(serve, **env) as server:
            usage = client.complete(server.ready(), [1, 2, 3], 4)["usage"]
            self.assertEqual(usage["completion_tokens"], 4, usage)
            mapped = self.libraries_of_installed_nodes()
        for name in ("libtorch_cuda.so", "libmillrace_nccl.so", "_vllm_fa3_C.abi3.so"):
            [path] = [path for path in mapped if path.name == name]
            self.assertIn(self.dir / "tools", path.parents)

    def libraries_of_installed_nodes(self):
        mapped = set()
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if self.dir in Path(os.readlink(process / "exe")).parents:
                    mapped |= {Path(line.split()[-1]) for line in (process / "maps").read_text().splitlines()}
        return mapped


if __name__ == "__main__":
    unittest.main()
