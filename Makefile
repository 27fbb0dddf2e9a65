# Every target installs and builds what it needs. Run `make` to list them.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help
.NOTPARALLEL:

# `make check` runs these suites, and .github/workflows/scheduled.yml runs each of them as a job of its own.
ENGINE_SUITES := test-emulated test-vllm test-releases test-gpu-runner test-sglang
ALL_SUITES := test-server test-dataplane test-cluster test-simulation test-faults test-fleet test-deploy \
  $(ENGINE_SUITES) test-models test-cuda test-fallback test-upgrade asan client-asan tsan tidy fuzz properties
# The command line may override SUITES. Only ALL_SUITES is declared phony, so that make refuses a misspelt name.
SUITES := $(ALL_SUITES)

.PHONY: $(ALL_SUITES) help setup setup-run demo demo-vllm lint docs fmt native-tests test test-gate check
.PHONY: test-engines test-chart test-systems test-systemd test-k8s dist dist-host test-dist images image-archive
.PHONY: check-tag publish-image publish-chart publish-client publish-server bench performance lab soak lock
.PHONY: test-gpu gpu-pack proto-baseline clean

BIN := .venv/bin
VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
JOBS := $(shell nproc)
# More workers than cores, because most tests wait for other processes.
TEST_WORKERS := $(shell echo $$(($$(nproc) + 2)))
# A process that waits too long for a core loses its etcd lease, so tests with leases get one worker per core.
LEASE_WORKERS := $(JOBS)
# Each worker starts real engines, which need gigabytes of memory.
ENGINE_WORKERS := 2
SECONDS_EACH = $(or $(SECONDS),60)
PYTEST := $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder --durations 12
WITH_HELM := PATH="$$PATH:$(CURDIR)/build/k8s/bin"
CHART_TESTS := tests/k8s/test_chart*.py
ALLOW_RELEASE = $(if $(VLLM),AKV_UNTESTED_RELEASE=$$(<build/engines/vllm/release))
ENGINE_PYTEST = $(ALLOW_RELEASE) $(PYTEST) -n $(ENGINE_WORKERS) --timeout 1800
BENCH_OPTIONS = $(if $(QUICK),--quick) $(if $(REPEATS),--repeats $(REPEATS)) $(if $(TRACE),--trace "$(TRACE)") $(OPTIONS)
CPP_DIRS := dataplane/core softcard integration/core tests/native tests/fuzz tests/support/null_gpu
CPP_FILES = $(shell find $(CPP_DIRS) -name '*.cpp' -o -name '*.hpp')
PY_DIRS := akv controlplane clustercli integration dataplane bench tests tools
DOWNLOAD_MODEL := import sys, huggingface_hub as hub; \
  hub.snapshot_download(sys.argv[1], local_dir=sys.argv[2], allow_patterns=["*.json", "*.txt", "*.safetensors"])

help: ## Show the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: ## Install a toolchain, development tools and the native build (AKV_SPDK=on requires kv-spdk)
	@tools/setup

setup-run: ## Like setup, but without development tools and etcd
	@tools/setup run

demo: ## Replay a trace through a local cluster while injecting faults (REPORT=FILE TRACE=FILE REQUESTS=N BACKEND=kv-spdk)
	@tools/setup demo
	@$(BIN)/akv demo $(if $(REPORT),--json >"$(REPORT)") $(if $(TRACE),--trace "$(TRACE)") \
	  $(if $(REQUESTS),--requests "$(REQUESTS)") $(if $(BACKEND),--backend "$(BACKEND)")

demo-vllm: setup-run ## Restore a prompt in real vLLM after a restart, and run akv verify (downloads vLLM and a small model)
	@tools/setup-engines
	@$(BIN)/python -m bench.vllm.demo

lint: setup ## ruff, mypy, import-linter, C++ includes, buf, clang-format, MkDocs, shellcheck, actionlint
	@tools/lint

docs: setup ## Regenerate the reference pages, and build the manual into build/site
	@$(BIN)/python -m tools.docs_reference
	@$(BIN)/mkdocs build --strict

fmt: setup ## Format Python and C++
	$(BIN)/ruff check --fix $(PY_DIRS)
	$(BIN)/ruff format $(PY_DIRS)
	@$(BIN)/clang-format -i $(CPP_FILES)

native-tests: setup ## C++ tests
	@tools/native-tests release

test: lint native-tests ## Lint, native, unit, simulation and integration tests
	@$(PYTEST) -n $(TEST_WORKERS) -x tests/simulation tests/unit tests/integration

test-gate: ## The slow tests that CI runs, which guard akv's three promises
	@tools/setup e2e
	@tools/setup-engines --all
	@$(PYTEST) -n $(TEST_WORKERS) --timeout 1800 -m gate tests/e2e tests/engines

check: ## Run every suite, from test-server to properties, and print the result and time of each (SUITES="A B")
	@tools/run-targets $(SUITES)

test-server: ## One server, its drives and its peers, akv run, and the software card
	@tools/setup e2e
	@$(PYTEST) -n $(TEST_WORKERS) tests/e2e/server tests/e2e/softcard tests/e2e/cli

test-dataplane: ## The gateway's dataplane, the client and the benchmarks
	@tools/setup e2e
	@$(PYTEST) -n $(TEST_WORKERS) tests/e2e/dataplane tests/e2e/client tests/e2e/bench

test-cluster: ## The cluster service, the control process and clustercli
	@tools/setup check
	@$(PYTEST) -n $(LEASE_WORKERS) tests/e2e/controlplane tests/e2e/clustercli tests/e2e/monitoring tests/e2e/upgrade

test-simulation: setup ## 2,000 simulated histories of the cluster service
	@$(BIN)/python -m tests.simulation --histories 2000 --faults 4

test-faults: ## Three hosts under traffic, with crashes, partitions and disasters
	@tools/setup e2e
	@$(PYTEST) -n $(LEASE_WORKERS) tests/e2e/faults tests/e2e/repo

test-fleet: ## The node agents and the fleet's leader
	@tools/setup check
	@tools/setup-engines --all
	@$(PYTEST) -n $(LEASE_WORKERS) --timeout 1800 tests/e2e/fleet tests/engines/fleet

test-deploy: ## The packages, the installer and the Helm chart
	@tools/setup check
	@tools/setup-k8s helm
	@$(WITH_HELM) $(PYTEST) -n $(LEASE_WORKERS) --timeout 1800 tests/e2e/deploy $(CHART_TESTS)

test-emulated: ## The vLLM connector on the emulated GPU
	@tools/setup e2e
	@tools/setup-engines $(VLLM)
	@$(ENGINE_PYTEST) tests/engines/emulated

test-vllm: ## Real vLLM servers on CPU
	@tools/setup check
	@tools/setup-engines $(VLLM)
	@$(ENGINE_PYTEST) tests/engines/vllm tests/engines/client tests/engines/gateway

test-releases: setup ## Older releases and unusual builds of the engines, NIXL and Dynamo
	@tools/setup-engines --all --releases $(VLLM)
	@$(ENGINE_PYTEST) tests/engines/releases

test-gpu-runner: setup ## vLLM's GPU model runner on CPU: MTP, sampling and data parallelism
	@tools/setup-engines --triton $(VLLM)
	@$(ENGINE_PYTEST) tests/engines/gpu_runner

test-sglang: ## Real SGLang servers on CPU
	@tools/setup e2e
	@tools/setup-engines --all $(VLLM)
	@$(ENGINE_PYTEST) tests/engines/sglang

test-models: setup ## Every generative architecture of vLLM is layout checked or refused, as docs/reference/models.md states; resumes from build/models
	@tools/setup-engines $(VLLM)
	@$(ALLOW_RELEASE) $(BIN)/python -m pytest -v -s --timeout 3600 tests/engines/models

test-cuda: setup ## vLLM's CUDA build with production models at full size, on stand-ins for NVIDIA's libraries
	@tools/setup-engines --cuda
	@$(BIN)/python -m pytest -v --durations 5 --timeout 3600 tests/cuda

test-gpu: ## Real vLLM on your NVIDIA GPU, from the environment on PATH or from PACK=FOLDER (OPTIONS=...)
	@tools/gpu test $(OPTIONS)

gpu-pack: setup dist ## Pack akv and vLLM into build/gpu-pack, for a Hopper GPU whose host has no network
	@$(BIN)/python -m tools.gpu_pack dist build/gpu-pack

test-fallback: setup ## The README's commands in a second clone, as an ordinary user on the fallback toolchain
	@$(BIN)/python -m pytest -v tests/fallback

test-upgrade: setup ## Build earlier releases, open their stored data, and mix the last one's programs with the current code
	@tools/build-last-release
	@AKV_LAST_RELEASE=build/releases/last $(BIN)/python -m pytest -v -k upgrade_and_ tests/integration/upgrade tests/e2e/upgrade

asan: setup ## C++ tests under AddressSanitizer and UndefinedBehaviorSanitizer
	@tools/native-tests asan

client-asan: setup ## The client's Python tests, with its extension under AddressSanitizer and UndefinedBehaviorSanitizer
	@tools/client-asan

tsan: setup ## All C++ tests under ThreadSanitizer
	@tools/native-tests tsan

tidy: ## clang-tidy over the C++ sources
	@tools/setup check
	@AKV_SEPARATE=. cmake -S . -B build/tidy -G Ninja -Wno-dev --log-level=WARNING -DAKV_PYTHON=ON \
	  -DPython_EXECUTABLE=$(CURDIR)/$(BIN)/python -DAKV_TESTS=ON >/dev/null
	@run-clang-tidy-14 -quiet -p build/tidy -j $(JOBS) '$(CURDIR)/(dataplane/core|softcard|integration/core)/.*'

fuzz: ## Fuzz the native code's inputs, each target for SECONDS (60)
	@tools/setup check
	@tools/fuzz $(SECONDS_EACH)

properties: ## The unit tests, with fresh random examples for the property tests
	@tools/setup plots
	@$(BIN)/python -m pytest -q -n $(JOBS) --hypothesis-profile search tests/unit

test-engines: ## The suites of the engines on CPU (VLLM=VERSION|latest tries a newer release, also in a single suite)
	@tools/run-targets $(ENGINE_SUITES)

test-chart: setup ## Lint the Helm chart and check what it renders
	@tools/setup-k8s helm
	@$(WITH_HELM) $(BIN)/python -m pytest $(CHART_TESTS)

test-systems: ## The demo and tests without root, compiler or dpkg, and on Debian 11 and 13, as root
	@command -v mmdebstrap >/dev/null || tools/setup k8s
	@tools/check-system bare demo test
	@tools/check-system debian11 demo test demo-vllm
	@tools/check-system debian13 demo

# The hosts under test have only the distribution's Python, so the clone's build must be for that Python.
test-systemd test-k8s: export AKV_PYTHON ?= /usr/bin/python3
test-systemd: dist-host ## Install, restart and upgrade one server and a cluster under real systemd, as root
	@tools/setup k8s
	@tools/sandbox --host-network tests/k8s/build-images systemd
	@tools/sandbox $(BIN)/python -m pytest -v --durations 12 --timeout 2400 tests/systemd

test-k8s: MODEL ?= HuggingFaceTB/SmolLM2-135M-Instruct
test-k8s: test-systemd ## test-systemd, then the images and the chart on real Kubernetes and podman, as root (MODEL= leaves out vLLM)
	@tools/setup k8s
	@tools/setup-k8s
	@$(if $(MODEL),tools/setup-engines)
	@tools/sandbox --host-network tests/k8s/build-images
	@$(if $(MODEL),build/engines/vllm/bin/python -c '$(DOWNLOAD_MODEL)' $(MODEL) build/k8s/model)
	@AKV_TEST_MODEL=$(if $(MODEL),build/k8s/model) \
	  tools/sandbox $(BIN)/python -m pytest -v -raP --durations 12 --timeout 1200 tests/k8s

dist: ## Build a release into dist/: manylinux wheels of both packages, the chart and an offline installer
	@tools/setup-k8s helm
	@$(WITH_HELM) tools/dist

dist-host: setup ## Like dist, but with this host's compiler and libraries (AKV_SPDK=on requires kv-spdk)
	@tools/setup-k8s helm
	@PATH="$(CURDIR)/$(BIN):$$PATH:$(CURDIR)/build/k8s/bin" tools/dist --host

test-dist: setup dist ## The packaging tests on the manylinux wheels
	@AKV_TEST_DIST=dist $(BIN)/python -m pytest tests/e2e/deploy/test_packaging.py

images: ## Build the container image (BASE=IMAGE REGISTRY=PREFIX TAG=TAG BUILDER=podman|docker AKV_SPDK=on)
	@tools/images

image-archive: ## Build the image and save it in build/images, for publish-image
	@ARCHIVE=build/images/akv-$(VERSION)-$$(uname -m).tar tools/images

check-tag: ## Check that GIT_TAG names the project's version
	@[ "$${GIT_TAG:-}" = v$(VERSION) ] || \
	  { echo "check-tag: GIT_TAG is '$${GIT_TAG:-}', but pyproject.toml requires v$(VERSION)" >&2 && exit 1; }

publish-image: ## Push the archives of x86-64 and aarch64 as one image (REGISTRY=PREFIX)
	@tools/publish image

publish-chart: ## Push the chart, with the published image as its default (REGISTRY=PREFIX)
	@tools/setup-k8s helm
	@$(WITH_HELM) tools/publish chart

publish-client: ## Upload the client's wheels for x86-64 and aarch64 from dist/
	@tools/publish client

publish-server: ## Upload the server's wheels, after publish-client
	@tools/publish server

bench: ## Run a benchmark (WHAT=NAME QUICK=1 REPEATS=5 OPTIONS=...); without WHAT, list the benchmarks
ifeq ($(WHAT),gpu)
	@tools/gpu bench $(BENCH_OPTIONS)
else
	@tools/setup
	@$(BIN)/python -m bench $(or $(WHAT),--help) $(BENCH_OPTIONS)
endif

performance: ## Write the manual's tables and the README's plot from the results in build/bench
	@tools/setup plots
	@$(BIN)/python -m bench.publish

lab: ## A real engine under the agent; Linux's nvmet, initiator and soft RoCE in virtual machines
	@tools/setup lab
	@tools/lab

soak: setup ## 100,000 simulated faults, real ones as root, and requests on emulated GPUs (FAULTS=200 REQUESTS=100000 SEED=N)
	@$(BIN)/python -m tests.simulation --seed $(or $(SEED),$$(date +%s))
	@AKV_FAULT_FULL=1 AKV_FAULTS=$(or $(FAULTS),200) AKV_FAULT_SEED=$(or $(SEED),$$(date +%s)) \
	  $(BIN)/python -m pytest -q -s tests/e2e/faults/test_random.py
	@AKV_TENANT_KILLS=$(or $(FAULTS),200) AKV_FAULT_SEED=$(or $(SEED),$$(date +%s)) \
	  $(BIN)/python -m pytest -q -s tests/e2e/faults/test_tenant_soak.py
	@AKV_LOCAL_FAULTS=$(or $(FAULTS),200) AKV_FAULT_SEED=$(or $(SEED),$$(date +%s)) \
	  $(BIN)/python -m pytest -q -s tests/e2e/dataplane/test_local_reads_soak.py
	@tools/setup-engines
	@AKV_HISTORY_REQUESTS=$(or $(REQUESTS),100000) AKV_HISTORY_SEED=$(or $(SEED),$$(date +%s)) \
	  $(BIN)/python -m pytest -q -s tests/engines/emulated/test_histories.py::test_history \
	  tests/engines/emulated/test_weights.py::test_history

lock: setup ## Update tools/requirements from pyproject.toml
	@tools/lock

proto-baseline: setup ## Make the current protos the baseline of `buf breaking`
	@$(BIN)/buf build --exclude-source-info -o protos/baseline.json

clean: ## Remove everything that was built (not .venv)
	rm -rf build dist akv/{v1,etcd,libexec} dataplane/_native*.so .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find $(PY_DIRS) -name __pycache__ -type d -prune -exec rm -rf {} +
	@touch pyproject.toml # makes uv build the project again
