"""What CI runs on every commit, and the heavy suites of `make test-all`."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

LIBTORCH = "python3 deploy/fetch.py --models"
BUILD = "make build-tests"
# What the steps of these names would otherwise install themselves.
INSTALL = {
    "quick": "make setup-test",
    "rust": "tests/arm/install-tools",
    "clients": "tests/clients/run --version",
    "hosts": "tests/hosts/install-tools",
    "chart": "tests/kubernetes/install-tools --render",
}

# The steps, in their order. All but the first two are targets of steps.mk.
QUICK = "quick"
MARKED = "marked"
# These join the pool of MARKED. The first three compile, and get the CPU time that the tests leave.
BACKGROUND = ("rust", "planted", "release")
POOLED = ("clients", "fine-tunes", "packages", "python", "docs", "chart")
# These run after the pool: `upgrade` needs the programs of `release`, and the others set their own load.
LAST = ("pressure", "upgrade", "hosts")
STEPS = (QUICK, MARKED, *BACKGROUND, *POOLED, *LAST)

INSTALL_IP = "(command -v ip || { apt-get update -qq && apt-get install -qqy iproute2; })"
HEAVY = {
    "oldest-python": ["make test-oldest-python"],
    "openssl": ["make test-openssl"],
    "packages": ["make test-packages"],
    "wheel": ["make test-wheel"],
    "weights": ["make test-weights"],
    "pressure": ["make test-pressure"],
    "fine-tunes": ["make test-fine-tunes"],
    "trainer": ["make test-trainer"],
    "namespaces": [f"{INSTALL_IP} && make test-namespaces"],
    "hosts": ["make test-hosts"],
    "nfs": ["make test-nfs"],
    "planted-bugs": ["make sim MUTANTS=1"],
    "matrix": ["make matrix"],
    "cuda": ["make test-cuda LARGE=1"],
    "arm": ["make test-arm"],
    "interpreter": ["make test-interpreter"],
    "clients": ["make test-clients"],
    "agents": [f"{INSTALL_IP} && make test-agents"],
    "observability": ["make test-observability"],
    "kubernetes": ["tests/kubernetes/install-tools && make test-kubernetes"],
}
