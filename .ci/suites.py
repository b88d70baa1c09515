"""What CI runs on every commit, and the heavy suites of `make test-all`."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RELEASES = sorted(path.name for path in (ROOT / "tests/data/released").iterdir())
OLDEST_RELEASE = "f7d2599"
NEWEST_RELEASE = "691ea50"

LIBTORCH = "python3 deploy/fetch.py --models"
BUILD = "make build-tests"
# What the steps of these names would otherwise install themselves.
INSTALL = {
    "quick": "make setup-test",
    "cuda": "make setup-cuda",
    "clients": "tests/clients/run --version",
    "hosts": "tests/hosts/install-tools",
    "chart": "tests/kubernetes/install-tools --render",
}

# A Python suite takes the programs of BUILD.
MAKE = 'make BIN="$CARGO_TARGET_DIR/local"'
REAL_MODEL_CASE = "test_real_model.py::test_agents_sdk_with_granite[responses-typed]"
FINE_TUNE_CASES = "test_a_restart_moves test_three_models test_after_a_load Rollouts"
PRESSURE_CASES = (
    "test_3000_chats_through_serve test_stops_admit_no_held_session "
    "Containers Fields Reports test_a_reset test_a_step_may_have_more test_slow_syncs_refuse test_serve_finishes "
    "test_the_record_and_doctor"
)
# The stages run one after the other, and the steps of a stage two at a time.
STAGES = (
    {"quick": "make test"},
    {"marked": "make test-marked"},
    {
        "rust": f"make --keep-going check-rust test-released-api RELEASES='{OLDEST_RELEASE} {NEWEST_RELEASE}'",
        "python": "make check-python",
        "docs": "make test-docs",
        "chart": "make test-chart",
        "clients": f"{MAKE} test-clients PYTEST_ARGS='test_sdks.py {REAL_MODEL_CASE}'",
        "packages": f"{MAKE} test-packages TESTS=test_an_install_can_be_repeated_and_serves",
        "fine-tunes": f"{MAKE} test-fine-tunes TESTS='{FINE_TUNE_CASES}'",
        "pressure": f"{MAKE} test-pressure TESTS='{PRESSURE_CASES}'",
    },
    {"cuda": f"{MAKE} test-cuda TESTS='to_two_ranks_and_from_host_and_disk test_a_step_is_seven_host_calls'"},
    {"hosts": f"{MAKE} test-hosts TESTS=test_a_short_stream_of_a_killed_node_resumes"},
)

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
    "interpreter": ["make test-interpreter"],
    "clients": ["make test-clients"],
    "agents": [f"{INSTALL_IP} && make test-agents"],
    "observability": ["make test-observability"],
    "kubernetes": ["tests/kubernetes/install-tools && make test-kubernetes"],
    "upgrade": [f"make test-upgrade RELEASE={release}" for release in RELEASES],
}
