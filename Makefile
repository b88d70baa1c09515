# `make` alone lists the main targets, and `make help-all` the others.
#
# The demo and the tests share the Cargo profile `local`. Installs, packages and benchmarks use `release`. CARGO_TARGET_DIR and
# LIBTORCH are honoured when set; MILLRACE_MODEL, or MODEL=, names a model by path or Hugging Face id. Programs are named to Cargo
# without their package (-p): with it dependencies have fewer features, and most of the workspace would be compiled once more.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
# No target here is a file.
.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):\( .*\)*$$/\1/p' Makefile)

cache := $(HOME)/.cache/millrace
named_model := $(or $(MODEL),$(MILLRACE_MODEL))
# What does not exist here may be a Hugging Face id.
own_model := $(if $(shell test -e '$(named_model)' && echo yes),$(abspath $(named_model)),$(named_model))
demo_model := $(or $(own_model),$(cache)/models/smollm2-135m-instruct)
# Tests and benchmarks take the same in 4 bits.
model := $(or $(own_model),$(cache)/models/smollm2-135m-instruct.gguf)
fetch := export MILLRACE_MODEL='$(own_model)'; deploy/check-tools && python3 deploy/fetch.py
export MILLRACE_MODEL := $(model)

# Where Cargo puts what it builds: its configuration and CARGO_TARGET_DIR decide, so Cargo is asked.
target_dir = $$(cargo metadata --format-version 1 --no-deps | python3 -c 'import json, sys; print(json.load(sys.stdin)["target_directory"])')

# A clone with the project's history.
GIT_CLONE ?= .
# Chooses the tiny models that sweeps add to the representative ones, and the cases of the failure matrix: a number, or `all`.
SLICE ?= 0
export MILLRACE_SLICE := $(SLICE)
# Heavy suites that `test-all` leaves out, by their names in .ci/suites.py.
SKIP ?=

# The Cargo profile of the demo and the tests. PROFILE=release tests the programs that ship.
PROFILE := local
# The programs that tests start. BIN=folder gives the Python suites binaries that are already built.
built = $(target_dir)/$(PROFILE)
tested = $(or $(BIN),$(built))
cargo_test := cargo test --profile $(PROFILE) --workspace --no-fail-fast
# A thread for each test: tests/e2e/src/turns.rs decides how many clusters run at once.
e2e := OMP_WAIT_POLICY=passive $(cargo_test) --test e2e -- --test-threads 1024
pool = MILLRACE_BIN="$(built)" python3 -B tests/run.py --profile $(PROFILE)
unittest := python3 -B -m unittest
# TESTS= selects a suite's tests by parts of their names.
selected = $(addprefix -k ,$(TESTS))
program_flags := $(addprefix --bin ,coordinator prefill-node decode-node millctl millproxy millload)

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

list = awk -F ':.* $(1) ' '/^[a-z0-9-]+:.* $(1) / { printf "make %-19s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
main_mark := \#\#
other_mark := \#-

help:
	@$(call list,$(main_mark))

demo_programs := millctl coordinator prefill-node decode-node

# A first build takes about 30 CPU minutes at 2 GHz, and its longest chain of crates about 6.
demo-estimate:
	@minutes=$$((30 / $$(nproc))); minutes=$$((minutes < 6 ? 6 : minutes)); \
	echo "demo: a first run downloads 840 MB and compiles for about $$((minutes / 2)) to $$minutes minutes on $$(nproc) cores."; \
	echo "demo: later runs compile only what has changed, and the demo itself takes about a minute."

demo: $(if $(BIN),,demo-estimate setup) ## build, run a whole cluster on this machine and talk to it (DEMO_ARGS=; BIN=a folder of built programs)
ifdef BIN
	@for program in $(demo_programs); do \
		test -x "$(BIN)/$$program" || { echo "demo: BIN=$(BIN) has no program $$program" >&2; exit 1; }; \
	done
	@# An archive or an install has its own LibTorch.
	@root=$$(dirname "$$(realpath "$(BIN)/decode-node")")/..; \
	if [ -e "$$root/lib/libtorch_cpu.so" ]; then export LIBTORCH="$$root"; fi; \
	MILLRACE_MODEL='$(own_model)' python3 deploy/fetch.py
else
	cargo build --profile $(PROFILE) $(addprefix --bin ,$(demo_programs))
endif
	@# Nodes that measured for themselves whether LibTorch multiplies could round differently, and the demo compares two answers to the letter.
	MILLRACE_LIBTORCH_ABOVE=never "$(tested)/millctl" demo --model '$(demo_model)' $(DEMO_ARGS)

setup: ## fetch LibTorch and the demo's model (once; 840 MB)
	@$(fetch)

setup-cuda: ## also fetch the CUDA libraries (3.2 GB; needs NVIDIA driver 580 or newer)
	@$(fetch) --cuda

setup-q4: #- fetch LibTorch and the same model in 4 bits, for tests and benchmarks (90 MB more)
	@$(fetch) --models smollm2-q4_1

setup-test: setup-q4 #- fetch all that tests need: also SmolLM2, SmolVLM, GPT-2 and NVRTC (1.2 GB more)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2 smollm2-q4_1 smolvlm gpt2 --nvrtc

programs: #- build the release programs
ifndef BIN
	@$(fetch) --models
	cargo build --release $(program_flags)
endif

dist: programs ## write a relocatable archive of the programs and LibTorch to dist/
	python3 -B deploy/dist.py --bin "$(bin)"

# MILLRACE_BIN keeps the build hook from compiling the programs again.
wheel: programs #- write a wheel of the programs to dist/; it takes LibTorch from the `torch` package
	MILLRACE_BIN="$$(realpath "$(bin)")" python3 -m pip wheel --no-deps --wheel-dir dist .

wheel-cuda: #- write the wheel's `cuda` extra, with vLLM's kernels and the NCCL backend, to dist/ (fetches 3.2 GB once)
	python3 deploy/fetch.py cuda
	python3 -m pip wheel --no-deps --wheel-dir dist ./deploy/wheel/cuda

install: programs ## install the programs and LibTorch under PREFIX (default ~/.local)
	python3 -B deploy/dist.py --bin "$(bin)" --prefix '$(PREFIX)'

uninstall: #- remove what `make install` put under PREFIX; models, state and completions stay
	python3 -B deploy/dist.py --uninstall '$(PREFIX)'

images: dist ## build container images (REPOSITORY=, TAG=, IMAGES=, BASE=, BUILDER=, PUSH=1)
	for image in $(IMAGES); do \
		$(BUILDER) build $(if $(BASE),--build-arg 'BASE=$(BASE)') -f deploy/containers/$$image.Containerfile \
			-t "$(REPOSITORY)/$$image:$(TAG)" dist/millrace; \
		$(if $(filter 1,$(PUSH)),$(BUILDER) push "$(REPOSITORY)/$$image:$(TAG)";) \
	done

test-programs: setup-test build-tests

build-tests:
	@$(fetch) --models
	@# --tests leaves out examples, which `make check` type-checks, and doctests, of which a layout test allows none.
	cargo build --profile $(PROFILE) --workspace --bins --tests

tested-programs:
ifndef BIN
	@$(fetch) --models
	cargo build --profile $(PROFILE) $(program_flags)
endif

test: test-programs ## run the quick tests and a few real clusters
	$(pool) '$(unittest) discover -s deploy -p test_fetch.py' '$(unittest) discover -s tests/sim' \
		'$(unittest) discover -s tests -p test_run.py' '$(unittest) discover -s tests/harness' '$(unittest) discover -s .ci' \
		'python3 -B docs/generate_cli.py --check'

# ALSO= takes further commands for the pool, each in single quotes.
test-long: test-programs ## run the slow tests and the other clusters (SLICE=, TESTS=)
	$(pool) --tier long $(selected) '$(unittest) discover -s tests/agents -p test_cases.py' $(ALSO)

test-marked: test-programs #- run the part of test-long that CI runs: most without a cluster, one of each cluster module, and released files (TESTS=)
	$(pool) --tier marked $(selected) $(ALSO)

test-affected: test-marked

test-all: ## run every test that needs no GPU on the release build; takes hours and needs root
	$(MAKE) --keep-going PROFILE=release SLICE=all check test test-long test-docs test-heavy \
		$(if $(VOCABS),test-vocabs)

test-heavy: #- run every case of the heavy suites (SKIP=suites)
	python3 -Bu .ci/main.py heavy --skip '$(SKIP)'

test-packages: setup-test programs #- test the archive, `make install` and model downloads (TESTS=)
	cd deploy && MILLRACE_BIN="$$(cd .. && realpath "$(bin)")" $(unittest) $(selected) test_packages test_downloads test_peer_weights

test-wheel: programs #- install the wheel with pip, uv and pipx and serve from it (installs 5 GB once; TESTS=)
	deploy/wheel/install-tools
	MILLRACE_BIN="$(bin)" $(unittest) discover -s deploy -p test_wheel.py $(selected)

oldest_python := $(cache)/python-3.8

test-oldest-python: test-programs #- run `make test`'s scripts with Python 3.8 (installs it with micromamba)
	test -x '$(oldest_python)/bin/python3' || \
		micromamba create --quiet --yes --prefix '$(oldest_python)' --override-channels --channel conda-forge python=3.8 pip
	export PATH='$(oldest_python)/bin':"$$PATH" MILLRACE_BIN="$(built)"; \
	$(unittest) discover -s deploy -p test_fetch.py && $(unittest) discover -s tests/harness && \
	python3 -B docs/generate_cli.py --check && $(unittest) discover -s tests -p test_run.py && $(unittest) discover -s tests/sim

# The published models that are too large for `make test`, at the commits of their reference answers.
WEIGHTS ?= granite-4.0-350m granite-3.1-1b-a400m-instruct olmo-2-0425-1b-instruct smollm3-3b
hub_granite-4.0-350m := ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2
hub_granite-3.1-1b-a400m-instruct := ibm-granite/granite-3.1-1b-a400m-instruct@0da7a48b0276d500ce5922fd2b33944091fc6c09
hub_olmo-2-0425-1b-instruct := allenai/OLMo-2-0425-1B-Instruct@48d788eca847d4d7548f375ad03d3c9312f6139e
hub_smollm3-3b := HuggingFaceTB/SmolLM3-3B@fcdab600285a1a9288ed2b08a38e2499bb9cca79

test-weights: build-tests #- compare Granite 3.1 and 4.0, OLMo 2 and SmolLM3 with transformers (fetches 13 GB once; WEIGHTS=)
	$(foreach name,$(WEIGHTS),\
	"$(built)/millctl" model pull '$(hub_$(name))' --dir '$(cache)/models/$(name)' && \
	MILLRACE_WEIGHTS=$(name) $(cargo_test) --test model -- --ignored a_larger_model &&) true

site: ## build the manual in target/site/html, and check its links
	python3 -B docs/build.py

test-docs: site #- build the manual, and test its link checker
	$(unittest) discover -s docs -p test_build.py

docs: tested-programs #- regenerate the CLI reference from the programs' --help
	MILLRACE_BIN="$(tested)" python3 -B docs/generate_cli.py

test-chart: #- check what the Helm chart renders, without a cluster (installs Helm and kubectl with micromamba)
	tests/kubernetes/install-tools --render
	python3 -B tests/kubernetes/run.py --render

test-kubernetes: programs #- test the images and the chart on a private Kubernetes; needs root (SCENARIOS=, KUBERNETES_ARGS=)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2 gpt2
	python3 -B tests/kubernetes/run.py --bin "$(bin)" --released "$$($(released_programs))" $(KUBERNETES_ARGS) $(SCENARIOS)

test-observability: setup-q4 tested-programs #- test traces, metrics, alerts and /ui with a collector, Prometheus and Chromium (TESTS=)
	tests/observability/install-tools
	MILLRACE_BIN="$(tested)" '$(cache)/observability/bin/python' -B -m unittest discover -s tests/observability $(selected)

test-vocabs: setup #- test GGUF tokenizers against llama.cpp's vocabularies (VOCABS=path/to/llama.cpp/models)
	$(if $(VOCABS),,$(error set VOCABS to the models directory of a llama.cpp checkout))
	MILLRACE_VOCABS='$(abspath $(VOCABS))' $(cargo_test) --lib whole_vocabularies -- --ignored --nocapture

released_programs = python3 -B tests/released/build_programs.py --repository '$(GIT_CLONE)'

test-upgrade: tested-programs #- upgrade clusters of the newest release to this checkout (PREVIOUS=its binaries, if you have them; TESTS=)
	previous=$(if $(PREVIOUS),'$(abspath $(PREVIOUS))',$$($(released_programs))/bin); \
	MILLRACE_PREVIOUS_BIN="$$previous" MILLRACE_BIN="$(tested)" $(unittest) discover -v -s tests/released $(selected)

test-openssl: build-tests #- test certificate chains, bundles and CA rotation with files made by OpenSSL 3
	@command -v openssl >/dev/null || { echo "test-openssl: openssl is missing" >&2; exit 1; }
	$(e2e) identity::certificates --ignored

test-namespaces: test-programs #- join a cluster, and run a pipeline, across network namespaces; needs root, and `ip` from iproute2
	$(e2e) another_network_namespace --ignored

test-hosts: tested-programs #- inject faults of hosts and the network under long agent sessions, in network namespaces; needs root (TESTS=)
	tests/hosts/install-tools
	MILLRACE_BIN="$(tested)" python3 -B tests/hosts/run.py $(selected)

test-pressure: tested-programs #- serve thousands of requests and batch jobs with too little CPU time and memory (TESTS=)
	MILLRACE_BIN="$(tested)" $(unittest) discover -v -s tests/pressure $(selected)

test-fine-tunes: tested-programs #- switch weights under load, serve trainers' files, and swap adapters (TESTS=)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2
	MILLRACE_BIN="$(tested)" $(unittest) discover -v -s tests/fine_tunes $(selected)

test-trainer: tested-programs #- train an adapter with TRL against a cluster (installs 8 GB once)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2
	python3 -m venv '$(cache)/trl'
	'$(cache)/trl/bin/pip' install --quiet --requirement docs/examples/grpo-requirements.txt
	MILLRACE_BIN="$(tested)" '$(cache)/trl/bin/python' -B -m unittest discover -v -s tests/fine_tunes -p trainer_test.py

test-nfs: tested-programs #- run shared storage on NFS 4.2 and on mounts that vanish; needs root and Debian (installs 150 MB once; TESTS=)
	tests/nfs/install-tools
	MILLRACE_BIN="$(tested)" tests/nfs/run $(selected)

test-cuda: setup-cuda tested-programs #- run the CUDA engine on a mock driver and a null device (fetches 3.2 GB once; TESTS=, LARGE=1)
	cargo build --profile $(PROFILE) --workspace --example steps
	MILLRACE_BIN="$(tested)" MILLRACE_STEPS="$(built)/examples/steps" LARGE=$(LARGE) $(unittest) discover -v -s tests/cuda $(selected)

test-interpreter: setup-cuda tested-programs #- run the CUDA kernels' machine code, and whole GPU nodes, in an interpreter (TESTS=, LARGE=1)
	python3 deploy/fetch.py --models --nvrtc
	MILLRACE_BIN="$(tested)" LARGE=$(LARGE) tests/cuda/interpreter/run $(selected)

test-clients: setup tested-programs #- run real API clients and schemathesis against a cluster (installs 2.1 GB once; PYTEST_ARGS=)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2
	"$(tested)/millctl" model pull '$(hub_granite-4.0-350m)' --dir '$(cache)/models/granite-4.0-350m'
	MILLRACE_BIN="$(tested)" tests/clients/run $(PYTEST_ARGS)

test-agents: tested-programs #- run real coding agents through long sessions, and SDKs against responses in S3 (installs 1.5 GB once; TESTS=)
	MILLRACE_MODEL= python3 deploy/fetch.py --models smollm2
	MILLRACE_BIN="$(tested)" tests/agents/run $(selected)

test-arm: setup-q4 tested-programs #- cross-compile for aarch64, and run the kernels and a node in qemu beside x86 nodes; needs Debian (TESTS=)
	tests/arm/install-tools --emulator
	MILLRACE_BIN="$(tested)" PROFILE=$(PROFILE) $(unittest) discover -v -s tests/arm $(selected)

test-isa: setup-test #- run the kernel tests, and fail unless this CPU has every supported instruction set
	$(cargo_test) --test kernels -- --include-ignored

test-nvrtc: setup-test #- compile the CUDA kernels with NVRTC; part of `make test-long`
	$(cargo_test) --lib --test kernels nvrtc -- --include-ignored

check: check-python check-rust ## formatting and lints; any finding fails

check-python: #- ruff and mypy (installs them into the cache once)
	.ci/lint-python

check-rust: setup #- rustfmt and clippy
	@cargo fmt --version >/dev/null 2>&1 || { echo "check: rustfmt is missing: rustup component add rustfmt" >&2; exit 1; }
	@cargo clippy --version >/dev/null 2>&1 || { echo "check: clippy is missing: rustup component add clippy" >&2; exit 1; }
	cargo fmt --all --check
	@# Without doc-only, torch-sys would compile its C++ again.
	cargo clippy --profile local --workspace --all-targets --features tch/doc-only -- -D warnings

check-arm: #- type-check and lint the ARM kernels (installs a toolchain for aarch64 once)
	tests/arm/install-tools
	. '$(cache)/aarch64/env' && "$${CARGO_CLIPPY:-cargo-clippy}" clippy --ignore-rust-version --profile local -p millrace-simd --all-targets -- -D warnings

audit: #- check Cargo.lock against the RustSec advisories; exceptions are in .cargo/audit.toml (needs the network; AUDIT_ARGS=...)
	@cargo audit --version >/dev/null 2>&1 || { echo "audit: cargo-audit is missing: cargo install --locked cargo-audit" >&2; exit 1; }
	cargo audit $(AUDIT_ARGS)

# The program gets a folder of its own, because tests may be running the one without bugs. The compiled dependencies are shared.
with_planted_bugs = CARGO_BUILD_BUILD_DIR="$(target_dir)" CARGO_TARGET_DIR="$(target_dir)/planted" \
	RUSTC_WORKSPACE_WRAPPER='$(CURDIR)/.cargo/rustc-planted$(1)'

sim: ## run the deterministic simulator (SEED=, SEEDS=, STEPS=, CORRUPTIONS=; MINUTES= searches new seeds; MUTANTS=1, RECORD=1)
	$(if $(and $(MINUTES),$(MUTANTS)$(SEEDS)$(CORRUPTIONS)),$(error MINUTES does not go with MUTANTS, SEEDS or CORRUPTIONS))
	$(if $(RECORD),$(if $(MUTANTS),,$(error RECORD needs MUTANTS)))
ifdef MUTANTS
	$(call with_planted_bugs,$(if $(UNOPTIMISED),-unoptimised)) cargo run --profile $(PROFILE) --bin millrace-sim -- \
		--mutants '$(filter-out 1,$(MUTANTS))' --seed $(SEED) --steps $(STEPS) $(if $(SEEDS),--seeds $(SEEDS),--replay) \
		$(if $(filter 1,$(RECORD)),--record) $(SIM_ARGS)
else ifdef MINUTES
	cargo build --profile $(PROFILE) --bin millrace-sim
	python3 -B tests/sim/search.py "$(built)/millrace-sim" --minutes $(MINUTES) --steps $(STEPS) \
		$(if $(filter file,$(origin SEED)),,--seed $(SEED)) $(if $(SIM_ARGS),--world='$(SIM_ARGS)')
else
	cargo run --profile $(PROFILE) --bin millrace-sim -- --seed $(SEED) --steps $(STEPS) $(if $(SEEDS),--seeds $(SEEDS)) \
		$(if $(CORRUPTIONS),--corruptions $(CORRUPTIONS)) $(SIM_ARGS)
endif

matrix: setup-q4 #- inject every fault of the failure matrix into real processes (REPEATS=, MATRIX_ARGS=)
	cargo build --profile $(PROFILE)
	"$(built)/millmatrix" --repeats $(REPEATS) --model-migrate-each 1 $(MATRIX_ARGS)
	MILLRACE_KV_TRANSPORT=auto "$(built)/millmatrix" --repeats $(REPEATS) $(MATRIX_ARGS)

fuzz: #- fuzz the parsers for SECONDS=n in all (TARGETS=, SEED=)
	cargo run --profile $(PROFILE) --bin millrace-fuzz -- run $(TARGETS) --seed $(SEED) --seconds $(or $(SECONDS),600)

gpu-check: setup ## check a CUDA device, or pack the check for a machine that has one (DEVICE=, GPU_ARGS=)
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

clean-cache: #- remove LibTorch, the model and everything else in ~/.cache/millrace
	rm -rf '$(cache)' .cargo/libtorch.toml

include tests/load/bench.mk
include .ci/steps.mk

help-all: help ## list the other targets too
	@echo; $(call list,$(other_mark))
