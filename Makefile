# The verbs of Millrace. `make` alone lists them.
#
# Everything is built with the release profile, tests too, so that nothing compiles twice. CARGO_TARGET_DIR and LIBTORCH are
# honoured when set; MILLRACE_MODEL, or MODEL=, names a model by path or Hugging Face id. Programs are named to Cargo without their package (-p):
# with it dependencies have fewer features, and most of the workspace would be compiled once more.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
.PHONY: help setup setup-cuda setup-q4 setup-test demo test test-long test-all test-released-api test-vocabs test-upgrade test-openssl test-clients test-agents test-isa test-nvrtc check check-rust check-python
.PHONY: site build-tests test-docs test-heavy test-packages test-weights programs test-programs docs dist wheel wheel-cuda test-wheel install uninstall test-cuda test-namespaces images test-kubernetes test-observability bench-tracing bench-sweep audit
.PHONY: sim matrix fuzz bench bench-engines bench-goodput bench-sizing bench-mock-cluster bench-weights bench-wan bench-speculation bench-draft-head bench-responses bench-migration bench-isolation bench-scale bench-memory bench-load bench-routing cached gpu-check clean clean-cache

cache := $(HOME)/.cache/millrace
named_model := $(or $(MODEL),$(MILLRACE_MODEL))
# What does not exist here may be a Hugging Face id.
own_model := $(if $(shell test -e '$(named_model)' && echo yes),$(abspath $(named_model)),$(named_model))
demo_model := $(or $(own_model),$(cache)/models/smollm2-135m-instruct)
# Tests and benchmarks take the same in 4 bits.
model := $(or $(own_model),$(cache)/models/smollm2-135m-instruct.gguf)
fetch := export MILLRACE_MODEL='$(own_model)'; deploy/check-tools && python3 deploy/fetch.py
export MILLRACE_MODEL := $(model)
# Other systems, for `make bench PEERS=1`; made last, so that it is there only when they are.
peers_python := $(cache)/peers/bin/python-with-peers

# Where Cargo puts what it builds: its configuration and CARGO_TARGET_DIR decide, so Cargo is asked.
target_dir = $$(cargo metadata --format-version 1 --no-deps | python3 -c 'import json, sys; print(json.load(sys.stdin)["target_directory"])')

# A clone with the project's history.
GIT_CLONE ?= .
# Chooses the tiny models that sweeps add to the representative ones, and the cases of the failure matrix: a number, or `all`.
SLICE ?= $(shell echo $$((16#$$(git -C '$(GIT_CLONE)' rev-parse HEAD 2>/dev/null | cut -c1-6 | grep . || echo 0))))
export MILLRACE_SLICE := $(SLICE)
MILLRACE_MATRIX_SEED ?= $(patsubst all,0,$(SLICE))
# Heavy suites that `test-all` leaves out, by their names in .ci/suites.py.
SKIP ?=

# `make test` leaves out the tests in modules named `slow`, and the end-to-end tests outside modules named `quick`.
# The test harness prints each test's time only with RUSTC_BOOTSTRAP, which is set for the tests and not for the compiler.
# Tests share the cores, so LibTorch's threads must not spin.
cargo_test := cargo test --release --workspace --no-fail-fast \
	--config 'target."cfg(unix)".runner = ["env", "RUSTC_BOOTSTRAP=1", "OMP_WAIT_POLICY=passive"]'
in_process := $(cargo_test) --tests -- -Zunstable-options --report-time --skip e2e::
# A thread for each test: tests/e2e/src/turns.rs decides how many clusters run at once, and prints their times.
e2e := $(cargo_test) --test e2e -- --test-threads 256
unittest = MILLRACE_BIN="$(bin)" python3 -B -m unittest

# The simulator's first seed, and steps for each; SEEDS=n runs n seeds.
SEED ?= 1
STEPS ?= 10000
# The models with golden rows that gpu-check takes along.
tiny_models = $(wildcard tests/data/tiny-*)
# Rounds of the failure matrix.
REPEATS ?= 1
# llama.cpp's vocabularies, for test-vocabs.
VOCABS ?= $(MILLRACE_VOCABS)
# What dist, install, images and test-kubernetes package. BIN=folder takes binaries that are already built.
bin = $(or $(BIN),$(target_dir)/release)
PREFIX ?= $(HOME)/.local
BUILDER ?= docker
REPOSITORY ?= localhost/millrace
IMAGES ?= control node-cpu
TAG ?= $(shell sed -n 's/^appVersion: //p' deploy/helm/millrace/Chart.yaml)

help: ## list the verbs
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## fetch LibTorch and the demo's model (once; 820 MB)
	@$(fetch)

setup-cuda: ## as setup, and LibTorch's CUDA libraries and vLLM's kernels for --device cuda:N (2.8 GB more; needs NVIDIA driver 580 or newer)
	@$(fetch) --cuda

setup-q4: ## fetch LibTorch and the same model in 4 bits, for tests and benchmarks (90 MB more)
	@$(fetch) --models smollm2-q4_1

setup-test: setup-q4 ## fetch all that tests need: also SmolLM2, SmolVLM, GPT-2 and NVRTC (1.2 GB more)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2 smollm2-q4_1 smolvlm gpt2 --nvrtc

demo: setup ## build the servers and millctl, run a whole cluster on this machine and talk to it (DEMO_ARGS=...)
	cargo build --release --bin millctl --bin coordinator --bin prefill-node --bin decode-node
	@# Nodes that measured for themselves whether LibTorch multiplies could round differently, and the demo compares two answers to the letter.
	MILLRACE_LIBTORCH_ABOVE=never "$(target_dir)/release/millctl" demo --model '$(demo_model)' $(DEMO_ARGS)

programs:
ifndef BIN
	@$(fetch) --models
	cargo build --release $(addprefix --bin ,coordinator prefill-node decode-node millctl millproxy millload)
endif

dist: programs ## write a relocatable archive of the programs and LibTorch to dist/
	python3 -B deploy/dist.py --bin "$(bin)"

# MILLRACE_BIN keeps the build hook from compiling the programs again.
wheel: programs ## write a wheel of the programs to dist/; it takes LibTorch from the `torch` package
	MILLRACE_BIN="$$(realpath "$(bin)")" python3 -m pip wheel --no-deps --wheel-dir dist .

wheel-cuda: ## write the wheel's `cuda` extra, with vLLM's kernels and the NCCL backend, to dist/ (fetches 2.8 GB once)
	python3 deploy/fetch.py cuda
	python3 -m pip wheel --no-deps --wheel-dir dist ./deploy/wheel/cuda

install: programs ## install the programs and LibTorch under PREFIX (default ~/.local)
	python3 -B deploy/dist.py --bin "$(bin)" --prefix '$(PREFIX)'

uninstall: ## remove what `make install` put under PREFIX; models, state and completions stay
	python3 -B deploy/dist.py --uninstall '$(PREFIX)'

images: dist ## build container images (REPOSITORY=, TAG=, IMAGES=, BASE=, BUILDER=; PUSH=1 pushes them)
	for image in $(IMAGES); do \
		$(BUILDER) build $(if $(BASE),--build-arg 'BASE=$(BASE)') -f deploy/containers/$$image.Containerfile \
			-t "$(REPOSITORY)/$$image:$(TAG)" dist/millrace; \
		$(if $(filter 1,$(PUSH)),$(BUILDER) push "$(REPOSITORY)/$$image:$(TAG)";) \
	done

test-programs: setup-test build-tests

build-tests:
	@$(fetch) --models
	@# --tests leaves out examples, which `make check` type-checks, and doctests, of which a layout test allows none.
	cargo build --release --workspace --bins --tests

test: test-programs ## run the in-process tests and a few real clusters (about 4 minutes on 2 cores once compiled)
	cd deploy && python3 -B -m unittest test_fetch
	$(unittest) discover -s .ci
	$(in_process) --skip slow::
	$(e2e) ::quick::
	MILLRACE_BIN="$(target_dir)/release" python3 -B docs/generate_cli.py --check

test-long: test-programs ## run the slow tests and the other real clusters (SLICE=)
	status=0; \
	$(in_process) slow:: || status=1; \
	MILLRACE_MATRIX_SEED=$(MILLRACE_MATRIX_SEED) $(e2e) e2e:: --skip ::quick:: || status=1; \
	$(unittest) discover -s tests/agents -p test_cases.py || status=1; \
	exit $$status

test-all: ## run every test that needs no GPU, on every tiny model; takes hours and needs root (SKIP=suites)
	$(MAKE) --keep-going SLICE=all check test test-long test-released-api test-openssl test-docs test-heavy

test-heavy: programs ## run all the suites that CI rotates (SKIP=suites)
	python3 -B .ci/suites.py run --all --repository '$(GIT_CLONE)' --skip '$(SKIP)'

test-packages: setup-test programs ## test the archive, `make install` and model downloads
	$(unittest) discover -s deploy -p test_packages.py
	$(unittest) discover -s deploy -p test_downloads.py
	$(unittest) discover -s deploy -p test_peer_weights.py

test-wheel: programs ## install the wheel with pip, uv and pipx and serve from it; lint the units and the release workflow (installs 5 GB once; TESTS=)
	deploy/wheel/install-tools
	$(unittest) discover -s deploy -p test_wheel.py $(addprefix -k ,$(TESTS))

# The published models that are too large for `make test`, at the commits of their reference answers.
WEIGHTS ?= granite-4.0-350m olmo-2-0425-1b-instruct smollm3-3b
hub_granite-4.0-350m := ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2
hub_olmo-2-0425-1b-instruct := allenai/OLMo-2-0425-1B-Instruct@48d788eca847d4d7548f375ad03d3c9312f6139e
hub_smollm3-3b := HuggingFaceTB/SmolLM3-3B@fcdab600285a1a9288ed2b08a38e2499bb9cca79

test-weights: build-tests ## compare Granite 4.0, OLMo 2 and SmolLM3 with transformers (fetches 10 GB once; WEIGHTS=)
	$(foreach name,$(WEIGHTS),\
	"$(target_dir)/release/millctl" model pull '$(hub_$(name))' --dir '$(cache)/models/$(name)' && \
	MILLRACE_WEIGHTS=$(name) $(cargo_test) --test model -- --ignored a_larger_model &&) true

test-released-api: setup ## type-check the tests, examples and programs of the released commits against today's crates
	python3 -B tests/released/check_rust_api.py --repository '$(GIT_CLONE)'

site: ## build the manual as a searchable site in target/site/html, and check its links (installs mdBook once)
	python3 -B docs/build.py

test-docs: site ## the same, and test the link checker
	python3 -B -m unittest discover -s docs -p test_build.py

docs: programs ## regenerate the CLI reference from the programs' --help
	MILLRACE_BIN="$(bin)" python3 -B docs/generate_cli.py

test-kubernetes: programs ## test the images and the chart on a private Kubernetes; needs root (SCENARIOS=, KUBERNETES_ARGS=)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2 gpt2
	python3 -B tests/kubernetes/run.py --bin "$(bin)" $(KUBERNETES_ARGS) $(SCENARIOS)

observability = MILLRACE_BIN="$(bin)" '$(cache)/observability/bin/python' -B

test-observability: setup-q4 programs ## test traces, metrics, alerts and /ui with a collector, Prometheus and Chromium; installs them (TESTS=)
	tests/observability/install-tools
	$(observability) -m unittest discover -s tests/observability $(addprefix -k ,$(TESTS))

bench-tracing: setup-q4 programs ## measure the throughput that tracing every request costs (TRACING_ARGS=...)
	tests/observability/install-tools
	$(observability) tests/observability/overhead.py $(TRACING_ARGS)

test-vocabs: setup ## test GGUF tokenizers against llama.cpp's vocabularies (VOCABS=path/to/llama.cpp/models)
	$(if $(VOCABS),,$(error set VOCABS to the models directory of a llama.cpp checkout))
	MILLRACE_VOCABS='$(abspath $(VOCABS))' cargo test --release --workspace --lib whole_vocabularies -- --ignored --nocapture

test-upgrade: programs ## roll a cluster from a release to this checkout (RELEASE=a name in tests/data/released, or PREVIOUS=its binaries)
	$(if $(PREVIOUS)$(RELEASE),,$(error set RELEASE to one of $(notdir $(wildcard tests/data/released/*)), or PREVIOUS to a folder of binaries))
	previous=$(if $(PREVIOUS),'$(abspath $(PREVIOUS))',$$(python3 -B tests/released/build_programs.py '$(RELEASE)' --repository '$(GIT_CLONE)')); \
	MILLRACE_PREVIOUS_BIN="$$previous" $(e2e) previous_release --ignored

test-openssl: setup ## test certificate chains, bundles and CA rotation with files made by OpenSSL 3
	@command -v openssl >/dev/null || { echo "test-openssl: openssl is missing" >&2; exit 1; }
	cargo build --release
	cargo test --release --workspace --test e2e identity::certificates -- --ignored

test-namespaces: test-programs ## join a cluster, and run a pipeline, across network namespaces; needs root, and `ip` from iproute2
	$(e2e) another_network_namespace --ignored

test-cuda: setup-cuda programs ## run the CUDA engine on a mock driver and a null device; needs no GPU (fetches 2.8 GB once; TESTS=; LARGE=1: all models and layers)
	cargo build --release --workspace --example steps
	MILLRACE_STEPS="$(target_dir)/release/examples/steps" \
	LARGE=$(LARGE) $(unittest) discover -v -s tests/cuda $(addprefix -k ,$(TESTS))

test-clients: setup ## run real API clients and schemathesis against a cluster (installs 1.4 GB once; PYTEST_ARGS=...)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2
	cargo build --release
	MILLRACE_BIN="$(target_dir)/release" tests/clients/run $(PYTEST_ARGS)

test-agents: programs ## run Codex, Claude Code, opencode and Qwen Code through a tool call, and SDKs against responses in S3, without network (installs 1.5 GB once)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2
	MILLRACE_BIN="$(bin)" tests/agents/run

test-isa: setup-test ## run the kernel tests, and fail unless this CPU has every supported instruction set
	cargo test --release --workspace --test kernels -- --include-ignored

test-nvrtc: setup-test ## compile the CUDA kernels with NVRTC; part of `make test` on x86_64 (elsewhere: MILLRACE_NVRTC=directory)
	cargo test --release --workspace --test kernels nvrtc -- --include-ignored

check: check-python check-rust ## formatting and lints; any finding fails

check-python: ## ruff and mypy (installs them into the cache once)
	.ci/lint-python

check-rust: setup ## rustfmt and clippy
	@cargo fmt --version >/dev/null 2>&1 || { echo "check: rustfmt is missing: rustup component add rustfmt" >&2; exit 1; }
	@cargo clippy --version >/dev/null 2>&1 || { echo "check: clippy is missing: rustup component add clippy" >&2; exit 1; }
	cargo fmt --all --check
	cargo clippy --release --workspace --all-targets -- -D warnings

audit: ## check Cargo.lock against the RustSec advisories; exceptions are in .cargo/audit.toml (needs the network; AUDIT_ARGS=...)
	@cargo audit --version >/dev/null 2>&1 || { echo "audit: cargo-audit is missing: cargo install --locked cargo-audit" >&2; exit 1; }
	cargo audit $(AUDIT_ARGS)

bench-sweep: setup ## memory and time of a sweep of shared storage, over a synthetic listing (RECORDS=)
	SWEEP_RECORDS=$(or $(RECORDS),4000000) $(cargo_test) --test sweep_memory -- --nocapture

sim: ## run the whole cluster in the deterministic simulator (SEED=, SEEDS=, STEPS=; MUTANTS=1: planted bugs; CORRUPTIONS=n: damaged KV)
ifdef MUTANTS
	RUSTC_WORKSPACE_WRAPPER='$(CURDIR)/.cargo/rustc-planted' cargo run --release --bin millrace-sim -- \
		--mutants '$(filter-out 1,$(MUTANTS))' --seed $(SEED) --steps $(STEPS) --seeds $(or $(SEEDS),40) $(SIM_ARGS)
else
	cargo run --release --bin millrace-sim -- --seed $(SEED) --steps $(STEPS) $(if $(SEEDS),--seeds $(SEEDS)) \
		$(if $(CORRUPTIONS),--corruptions $(CORRUPTIONS)) $(SIM_ARGS)
endif

matrix: setup-q4 ## lose each party of a request in each state, in each way, REPEATS times, and decode nodes at each token (MATRIX_ARGS=...)
	cargo build --release
	"$(target_dir)/release/millmatrix" --repeats $(REPEATS) --model-migrate-each 1 $(MATRIX_ARGS)

fuzz: ## spoiled inputs to every parser, for SECONDS=n in all; what breaks a promise is kept in tests/fuzz/corpus (TARGETS=, SEED=)
	cargo run --release --bin millrace-fuzz -- run $(TARGETS) --seed $(SEED) --seconds $(or $(SECONDS),600)

bench: setup-q4 $(if $(PEERS),$(peers_python)) ## measure a local cluster under load (BENCH_ARGS=...; PEERS=1 measures other systems beside it)
	cargo build --release
	$(if $(PEERS),MILLRACE_PEERS_PYTHON='$(peers_python)') "$(target_dir)/release/millbench" $(BENCH_ARGS)
	$(if $(PEERS),$(if $(BENCH_ARGS),,$(MAKE) bench-engines))

# A model's path for other engines; a Hugging Face id is downloaded first.
model_path = $$(if test -e '$(1)'; then echo '$(1)'; else "$(bin)/millctl" model pull '$(1)' -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["dir"])'; fi)

bench-engines: programs ## our engine beside vLLM, llama.cpp and OpenVINO on SmolLM2-1.7B (MODEL=, ENGINES_ARGS=...; installs 28 GB once)
	model="$(call model_path,$(or $(own_model),HuggingFaceTB/SmolLM2-1.7B-Instruct))" && \
	python3 -B tests/load/peers/install.py --model "$$model" --cache '$(cache)/peers' && \
	python3 -B tests/load/peers/engines.py --bin "$(bin)" --model "$$model" --cache '$(cache)/peers' $(ENGINES_ARGS)

bench-goodput: setup programs ## requests/s within an SLO beside vLLM, on the traces in the folder TRACES=; writes a table and a plot (GOODPUT_ARGS=...)
	$(if $(TRACES),,$(error set TRACES to the folder of the traces; see docs/load.md))
	model="$(call model_path,$(demo_model))" && \
	python3 -B tests/load/peers/install.py --model "$$model" --cache '$(cache)/peers' --peers vllm && \
	python3 -B tests/load/peers/goodput.py --bin "$(bin)" --model "$$model" --cache '$(cache)/peers' --traces '$(TRACES)' \
		--out "$(target_dir)/goodput" $(GOODPUT_ARGS)

bench-sizing: ## simulated goodput per GPU of the default cluster and the best static layout, on the traces in the folder TRACES= (SIZING_ARGS=...)
	$(if $(TRACES),,$(error set TRACES to the folder of the traces; see docs/load.md))
	cargo build --release --bin millload
	python3 -B tests/load/sizing.py --bin "$(target_dir)/release" --traces '$(TRACES)' --out "$(target_dir)/sizing" $(SIZING_ARGS)

bench-weights: programs ## the rate of weights from a peer beside that of KV transfers (WEIGHTS_ARGS=...)
	python3 -B tests/load/weights.py --bin "$(bin)" --dir "$(target_dir)/weights" $(WEIGHTS_ARGS)

bench-wan: programs ## KV transfer and TLS over TCP on an emulated link with delay and loss (WAN_ARGS=...)
	$(if $(BIN),,cargo build --release --bin millbench)
	python3 -B tests/load/wan.py --bin "$(bin)" $(WAN_ARGS)

bench-mock-cluster: programs ## attainment of real processes with a mock engine beside the simulator's, on a trace in the folder TRACES= (MOCK_ARGS=...)
	$(if $(TRACES),,$(error set TRACES to the folder of the traces; see docs/load.md))
	python3 -B tests/load/mock_cluster.py --bin "$(bin)" --traces '$(TRACES)' --out "$(target_dir)/mock-cluster" $(MOCK_ARGS)

$(peers_python):
	python3 -m venv '$(cache)/peers'
	'$(cache)/peers/bin/pip' install --quiet mooncake-transfer-engine-non-cuda==0.3.13.post1
	ln -s python3 '$@'

bench-speculation: programs ## measure speculative decoding against plain decoding with SmolLM2-1.7B (SPECULATION_ARGS=...; fetches 3.4 GB once)
	python3 -B tests/load/speculation.py --bin "$(bin)" $(SPECULATION_ARGS)

bench-draft-head: setup ## decode steps with an MTP head against plain ones, on a random model of 1B parameters (DRAFT_HEAD_ARGS=...; writes 2.6 GB)
	cargo run --release --example draft_head -- $(DRAFT_HEAD_ARGS)

bench-responses: programs ## the time that a chain of stored responses adds to the first token, and its space (RESPONSES_ARGS=...)
	python3 -B tests/load/responses.py --bin "$(bin)" $(RESPONSES_ARGS)

bench-migration: programs ## the gap that a drain adds to a 32,000-token stream, on mock nodes at GPU speed (MIGRATION_ARGS=...)
	python3 -B tests/load/migration.py --bin "$(bin)" $(MIGRATION_ARGS)

bench-isolation: programs ## one tenant's gaps between tokens while another does the worst that the limits allow (ISOLATION_ARGS=...)
	python3 -B tests/load/isolation.py --bin "$(bin)" $(ISOLATION_ARGS)

bench-scale: programs ## a placement among 1,000 nodes, and a coordinator with 100 mock node processes (SCALE_ARGS=...)
	cargo run --release --example placement
	python3 -B tests/load/fleet.py --bin "$(bin)" $(SCALE_ARGS)

bench-memory: programs ## a coordinator's memory over several compactions of its log (MEMORY_ARGS=...)
	python3 -B tests/load/memory.py --bin "$(bin)" $(MEMORY_ARGS)

bench-load: ## the load harness itself: its figures against known delays, and its own ceiling; PEERS=1: against AIPerf, vLLM's client and hey, too (a quiet machine; no cluster)
	cargo build --release --bin millload
	"$(target_dir)/release/millload" check
	"$(target_dir)/release/millload" ceiling $(CEILING_ARGS)
ifdef PEERS
	python3 -B tests/load/peers/agree.py --millload "$(target_dir)/release/millload" --model '$(model)' --cache '$(cache)/peers' $(PEERS_ARGS)
endif

bench-routing: setup-q4 ## ways of placing requests against each other on the traces in the folder TRACES= (REQUESTS=, EXPERIMENT_ARGS=...)
	cargo build --release
	tests/load/routing.sh "$(target_dir)/release" '$(model)' '$(TRACES)' "$(target_dir)/routing" $(EXPERIMENT_ARGS)

cached: ## GPT-2 with and without a KV cache: the same tokens, the times, and a plot in cached.svg (CACHED_ARGS=...; fetches 550 MB once)
	@$(fetch) --models gpt2
	cargo run --release --example cached -- --model '$(or $(own_model),$(cache)/models/gpt2)' --svg cached.svg $(CACHED_ARGS)

gpu-check: setup ## check and measure a CUDA device, where there is one; else put what a machine with one needs into .gpu-check (DEVICE=cpu: the checks here; GPU_ARGS=...)
	cargo build --release --bin millctl --bin decode-node
	rm -rf .gpu-check
	mkdir -p .gpu-check/bin .gpu-check/tiny
	for program in millctl decode-node; do strip -o .gpu-check/bin/$$program "$(target_dir)/release/$$program"; done
	cp deploy/gpu-check .gpu-check/run
	cp deploy/fetch.py deploy/download.py .gpu-check
	cp -r $(tiny_models) .gpu-check/tiny
ifdef DEVICE
	$(if $(filter cpu,$(DEVICE)),,python3 deploy/fetch.py cuda)
	.gpu-check/bin/millctl gpu-check --models .gpu-check/tiny --device '$(DEVICE)' $(GPU_ARGS)
else
	@if command -v nvidia-smi >/dev/null && nvidia-smi -L >/dev/null 2>&1; then .gpu-check/run $(GPU_ARGS); else \
		echo; echo "gpu-check: built, NOT run: this machine has no CUDA device. Carry the folder .gpu-check to one that has,"; \
		echo "and run .gpu-check/run there. DEVICE=cpu runs the checks here, on the processor."; fi
endif

clean: ## remove what was built; the cache stays
	cargo clean
	rm -rf .gpu-check dist

clean-cache: ## remove LibTorch, the model and everything else in ~/.cache/millrace
	rm -rf '$(cache)' .cargo/libtorch.toml
