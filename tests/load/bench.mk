# The benchmarks, for the Makefile to include. `make bench NAME=x` and `make bench-x` run the same, always with the release profile.
#
# A benchmark has a line `about.NAME`, a command `run.NAME`, and its prerequisites at the end. ARGS go to the command, after the
# variable that only this benchmark reads.

script = python3 -B tests/load/$(1).py --bin "$(bin)" $(2) $(ARGS)
example = cargo run --release --example $(1) -- $(2) $(ARGS)
release = $(target_dir)/release
traces = '$(or $(TRACES),$(error set TRACES to the folder of the traces; see tests/load/README.md))'
# A model's path for other engines; a Hugging Face id is downloaded first.
model_path = $$(if test -e '$(1)'; then echo '$(1)'; else "$(bin)/millctl" model pull '$(1)' -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["dir"])'; fi)
peers = --model "$$model" --cache '$(cache)/peers'
# Replaces $$model by one that peers/models.py makes of it.
derive_model = derived="$(cache)/peers/derived/$$(printf %s "$$model" | sha256sum | cut -c1-16)-$(2)" && \
	python3 -B tests/load/peers/models.py $(1) "$$model" "$$derived" $(3) && model=$$derived
# ENGINES names the peers to install, with commas.
compare_engines = python3 -B tests/load/peers/install.py $(peers) $(if $(ENGINES),--peers $(ENGINES)) && \
	$(call script,peers/engines,$(peers) $(ENGINES_ARGS))
# Other systems, for `make bench PEERS=1`; made last, so that it is there only when they are.
peers_python := $(cache)/peers/bin/python-with-transfer-engines

about.cache-curve = the predictions and the advice of the cache report, beside runs that follow them (TRACES=folder)
run.cache-curve = $(call script,cache_curve,--traces $(traces))
about.cached = GPT-2 with and without a KV cache, with a plot in cached.svg (fetches 550 MB once)
run.cached = $(fetch) --models gpt2 && $(call example,cached,--model '$(or $(own_model),$(cache)/models/gpt2)' --svg cached.svg $(CACHED_ARGS))
about.cluster = a local cluster under load; the default (PEERS=1 measures other systems beside it)
run.cluster = cargo build --release && $(if $(PEERS),MILLRACE_PEERS_PYTHON='$(peers_python)') "$(release)/millbench" $(BENCH_ARGS) $(ARGS)
about.cuda-agents = the host's CPU time for a decode step of twelve agents on eight null H100s (fetches 3.2 GB once)
run.cuda-agents = cargo build --release --workspace --example steps && MILLRACE_BIN="$(release)" python3 -B tests/cuda/test_agents.py benchmark
about.cuda-capacity = the KV tokens of DeepSeek-V3 on 16 null H100s, data parallel against tensor parallel (fetches 3.2 GB once)
run.cuda-capacity = MILLRACE_BIN="$(bin)" python3 -B tests/cuda/capacity.py $(ARGS)
about.cuda-counts = launches and copies in a decode step on the null device (ARGS=models; fetches 3.2 GB once)
run.cuda-counts = cargo build --release --workspace --example steps && MILLRACE_BIN="$(release)" python3 -B tests/cuda/counts.py $(ARGS)
about.day = failed requests, lost history, doctor's findings and memory, while an operator does every routine job (TRACES=folder)
run.day = $(call script,day/main,--traces $(traces) --out "$(target_dir)/day")
about.disk = a node with up to 30 million blocks on its disk, and its disk rates beside fio's (needs fio; writes 11 GB)
run.disk = cargo build --release --example fill_disk && \
	$(call script,disk,--fill "$(release)/examples/fill_disk" --model '$(demo_model)')
about.dozen = the history that twelve long agent sessions compute again, on real processes with full pools and storage
run.dozen = $(call script,dozen,--out "$(target_dir)/dozen")
about.dualpath = DualPath's rollouts on simulated DeepSeek-V3.2 by one storage path and both, with a plot; layouts; mock nodes
run.dualpath = $(call script,dualpath,--out "$(target_dir)/dualpath")
about.engines = our engine beside vLLM, llama.cpp and OpenVINO on SmolLM2-1.7B (MODEL=, LAYERS=, ENGINES=; installs 28 GB once)
run.engines = model="$(call model_path,$(or $(own_model),HuggingFaceTB/SmolLM2-1.7B-Instruct))" && \
	$(if $(LAYERS),$(call derive_model,excerpt,$(LAYERS)-layers,--layers $(LAYERS)) &&) $(compare_engines)
about.engines-attention = the same for decode attention with grouped heads, on 30,000 tokens (ENGINES=)
run.engines-attention = model='$(cache)/models/smollm2-135m-instruct' && $(call derive_model,attention,attention) && \
	$(compare_engines) --cases attention
about.fleet = 2,000 agents with long histories on real gateways and mock nodes, through a killed gateway and a drain (needs 12 GiB)
run.fleet = $(call script,fleet)
about.isolation = one tenant's gaps between tokens while another does the worst that the limits allow
run.isolation = $(call script,isolation,$(ISOLATION_ARGS))
about.kv-quality = perplexity and speed in f32, in bf16 and with int8 KV (ARGS=text files, or --speed; MODEL=)
run.kv-quality = $(call example,kv_quality,--model '$(model)')
about.jobs = a job of the Batch API beside run-batch, chats beside it, and a store with many items
run.jobs = $(call script,jobs)
about.layouts = the default routing against the best fixed layout, on simulated nodes (TRACES=folder; ARGS=--mock for real ones)
run.layouts = $(call script,layouts,--traces $(traces))
about.load = millload's figures against known delays, and its ceiling (PEERS=1: against AIPerf, vLLM's client and hey)
run.load = cargo build --release --bin millload && "$(release)/millload" check && "$(release)/millload" ceiling $(CEILING_ARGS) $(ARGS) \
	$(if $(PEERS),&& python3 -B tests/load/peers/agree.py --millload "$(release)/millload" --model '$(model)' --cache '$(cache)/peers' $(PEERS_ARGS))
about.mixed = agents, chats and batches as tenants of one simulated cluster, and on mock nodes (ARGS=--parts, --only)
run.mixed = $(call script,mixed)
about.judge = the dispatcher on generated mixes and on overloads, simulated (ARGS=mixes, cases or loads)
run.judge = cargo run --release --bin millrace-judge -- $(or $(ARGS),loads)
about.matmul = matmul rates of the weight formats (ARGS=threads and columns)
run.matmul = $(call example,matmul)
about.mock-cluster = SLO attainment of real processes with a mock engine, beside the simulator's (TRACES=folder)
run.mock-cluster = $(call script,mock_cluster,--traces $(traces) --out "$(target_dir)/mock-cluster" $(MOCK_ARGS))
about.moe-timing = the timing model's error for MoE, MLA and sparse attention (ARGS=the wheel of aiconfigurator-core 0.12.0; needs pyarrow)
run.moe-timing = $(call script,moe_timing,--out "$(target_dir)/moe-timing")
about.overload = throughput at ten times the load that a mock cluster serves, and a gateway's CPU time for 4,000 waiting requests
run.overload = $(call script,overload)
about.placement = a gateway's placement of one request among up to 1,000 nodes
run.placement = $(call example,placement)
about.request-history = what the request history costs a turn, and searches among ten million records (writes 2 GB)
run.request-history = $(call script,request_history)
about.session = whole agent sessions beside llama.cpp, on a few random layers (ARGS='--ik-server PATH' adds ik_llama.cpp)
run.session = $(call script,peers/session,--cache '$(cache)/peers' --tokenizer '$(cache)/models/smollm2-135m-instruct.gguf')
about.sessions = simulated rollouts, coding agents and documents in full caches; TRACES=folder adds recorded sessions
run.sessions = $(if $(BIN),,cargo build --release --bin millload &&) \
	$(call script,sessions,$(if $(TRACES),--traces $(traces)) --out "$(target_dir)/sessions")
about.tokens = CPU time of a streamed token at 100 and 1,000 streams (ARGS='--dynamo PYTHON' adds Dynamo)
run.tokens = $(call script,tokens)
about.turns = CPU time of an agent's cached and new turns at up to 1,000,000 tokens (ARGS='--dynamo PYTHON' adds Dynamo)
run.turns = $(call script,turns)
about.wan = KV transfer beside TLS over TCP, on an emulated link with delay and loss
run.wan = $(build_millbench) $(call script,wan,$(WAN_ARGS))

build_millbench = $(if $(BIN),,cargo build --release --bin millbench &&)
benchmarks := $(sort $(patsubst about.%,%,$(filter about.%,$(.VARIABLES))))
list_benchmarks = printf '%-14s %s\n' $(foreach name,$(benchmarks),$(name) "$(about.$(name))")
# Some systems export NAME as the host's name.
benchmark := $(or $(if $(filter command line,$(origin NAME)),$(NAME)),cluster)

.PHONY: bench bench-list cached $(addprefix bench-,$(benchmarks))

bench: $(addprefix bench-,$(filter $(benchmark),list $(benchmarks))) ## run a benchmark (NAME=, ARGS=...); NAME=list lists them
ifeq ($(filter $(benchmark),list $(benchmarks)),)
	@{ echo "bench: there is no benchmark '$(benchmark)'. NAME is one of:"; $(list_benchmarks); } >&2; exit 2
else ifeq ($(benchmark),cluster)
	$(if $(PEERS),$(if $(BENCH_ARGS)$(ARGS),,$(MAKE) bench-engines))
endif

bench-list:
	@$(list_benchmarks)

$(addprefix bench-,$(benchmarks)): bench-%:
	$(run.$*)

cached: bench-cached

$(addprefix bench-,cache-curve cuda-capacity disk dozen engines engines-attention isolation mock-cluster overload): programs
$(addprefix bench-,day dualpath fleet jobs layouts mixed moe-timing request-history session tokens turns wan): programs
$(addprefix bench-,disk engines-attention fleet jobs matmul request-history tokens turns): setup
$(addprefix bench-,cluster kv-quality session): setup-q4
bench-cuda-agents bench-cuda-capacity bench-cuda-counts: setup-cuda
bench-cluster: $(if $(PEERS),$(peers_python))

$(peers_python):
	python3 -m venv '$(cache)/peers'
	'$(cache)/peers/bin/pip' install --quiet mooncake-transfer-engine-non-cuda==0.3.13.post1 numpy
	'$(cache)/peers/bin/pip' install --quiet --no-deps nixl-cu12==1.5.1
	ln -s python3 '$@'
