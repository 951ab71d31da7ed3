# Start with `make finetune` or `make test`. Each target installs what it needs, given Python 3.14 or newer.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
COMMA := ,
# $(call if-built,TEXT): nothing after Python 3.14. The extras ray and privacy have no builds there, so their tests skip.
if-built = $(if $(shell $(BIN)/python -c 'import sys; print("yes" * (sys.version_info < (3, 15)))'),$(1))
# The tests of GGUF exports need llama.cpp. Without micromamba they use the one on the PATH, or are skipped.
LLAMA := $(if $(shell command -v micromamba),.llama/bin/llama-completion)
# The tests of `shoal train --on` need Spark and Ray, and Spark needs Java.
MANAGERS := $(VENV)/.managers
JAVA := $(if $(or $(JAVA_HOME),$(shell command -v java)),,$(if $(shell command -v micromamba),$(VENV)/java/lib/jvm/bin/java))
ifneq ($(JAVA),)
test-system test-all: export JAVA_HOME := $(abspath $(VENV)/java/lib/jvm)
endif
# The trackers' libraries are kept apart, because other libraries import them if they can.
TRACKERS := $(VENV)/trackers/.ready
WINDOWS := $(VENV)/windows/.ready
# The generator of the site is kept apart too, so that `make site` needs neither Shoal nor torch.
ZENSICAL := $(VENV)/zensical

# pip is the default, because uv does not read the mirrors in pip's configuration.
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile
ifeq ($(INSTALLER),uv)
INSTALL := $(BIN)/uv pip install --quiet --python $(BIN)/python
else
INSTALL := $(PIP_INSTALL)
IGNORE_CONFLICTS := --no-warn-conflicts
endif

# Cache bytecode even where a container has turned that off, because setup does not precompile the libraries.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
.PHONY: help train finetune adapt test test-system test-windows test-readme test-all slowest versions gpu quick all lint style types format docs site bench setup setup-apart clean

help: ## show this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 14

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit("Shoal needs Python 3.14 or newer; say which with: make PYTHON=python3.14" if sys.version_info < (3, 14) else 0)'
	@$(PYTHON) -m venv $(VENV) || { rm -f $@; exit 1; }

# pip's configuration may name a build of torch without CUDA, so pip installs torch in any case.
$(BIN)/uv: constraints.txt | $(BIN)/python
	@$(PIP_INSTALL) --constraint constraints.txt --no-deps uv torch
	@touch $@

$(READY): pyproject.toml constraints.txt | $(firstword $(INSTALL))
	@echo "Installing Shoal into $(VENV) (a few minutes the first time)"
	@$(INSTALL) --constraint constraints.txt \
		--editable '.[$(call if-built,privacy$(COMMA))dev,hf,lightning,tensorboard,open,parquet,datasets,excel,eval,exact,serve]'
	@$(BIN)/python -c 'import torch._dynamo'
	@touch $@

.llama/bin/llama-completion:
	@echo "Installing llama.cpp from conda-forge into .llama"
	@micromamba create --quiet --yes --prefix $(abspath .llama) --override-channels --channel conda-forge 'llama.cpp>=9222=cpu*'

$(MANAGERS): $(READY)
	@echo "Installing Spark$(call if-built, and Ray) into $(VENV)"
	@$(INSTALL) --constraint constraints.txt --editable '.[$(call if-built,ray$(COMMA))spark]'
	@touch $@

$(TRACKERS): | $(firstword $(INSTALL))
	@echo "Installing Weights & Biases, Trackio and MLflow into $(@D)"
	@$(INSTALL) $(IGNORE_CONFLICTS) --upgrade --target $(@D) wandb trackio mlflow
	@touch $@

$(ZENSICAL)/.ready: constraints.txt | $(BIN)/python
	@echo "Installing Zensical into $(@D)"
	@rm -rf $(@D)
	@$(PIP_INSTALL) --no-warn-conflicts --constraint constraints.txt --target $(@D) zensical
	@touch $@

$(WINDOWS): $(READY) tests/windows/install.py
	@echo "Installing Wine, and Python with its libraries for Windows into $(@D) (1 GB)"
	@$(BIN)/python tests/windows/install.py $(@D)
	@touch $@

$(VENV)/java/lib/jvm/bin/java: | $(BIN)/python
	@echo "Installing Java from conda-forge into $(VENV)/java"
	@micromamba create --quiet --yes --prefix $(abspath $(VENV)/java) --override-channels --channel conda-forge 'openjdk=17'

setup: $(READY) ## create the virtual environment

# What the system tests need outside the environment's own packages. It can be installed beside `setup`.
setup-apart: $(TRACKERS) $(LLAMA) $(JAVA)

train: $(READY) ## train a small GPT on four local workers that gossip
	@$(BIN)/shoal train examples/first-light/job.toml $(ARGS)

finetune: $(READY) ## fine-tune a published model; downloads 270 MB once
	$(BIN)/shoal finetune HuggingFaceTB/SmolLM2-135M-Instruct examples/finetune/bookings.jsonl --steps 48 $(ARGS)
	@echo "Before you type a shoal command: source $(BIN)/activate"

adapt: $(READY) ## adapt a small pretrained GPT to other text, on three heterogeneous workers
	@$(BIN)/python examples/adapt/adapt.py $(ARGS)

CORES := $(shell nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
QUICK_WORKERS ?= $(CORES)
# System tests also wait, for links, deadlines and other processes.
SYSTEM_WORKERS ?= $(shell echo $$(($(CORES) * 3 / 2)))
DURATIONS := build/durations
# $(call tier,NAME,MARKER EXPRESSION,WORKERS): run tests and record their durations. xunit1 names each test's file.
tier = $(BIN)/python -m pytest -n $(3) -m $(2) --junitxml=$(DURATIONS)/$(1).xml -o junit_family=xunit1 $(ARGS)

# $(call timed,COMMAND,BUDGET IN SECONDS): report a tier's time. Only a failure of the command fails it.
timed = began=$$(date +%s); $(1); status=$$?; took=$$(($$(date +%s) - began)); \
	echo "make $@ took $$took s; its budget on two cores is $(2) s"; \
	[ $$took -le $(2) ] || echo "Over budget: make slowest lists the slowest tests"; exit $$status

test: $(READY) ## style checks, unit and simulated tests, a few real runs
	@$(call timed,$(MAKE) --no-print-directory -j2 style quick,100)

test-system: $(MANAGERS) setup-apart site ## whole runs, real processes and networks, published models; CI runs it after make test
	@$(call timed,$(call tier,system,'system and not quick and not slow and not gpu and not windows',$(SYSTEM_WORKERS)),1500)

test-windows: $(WINDOWS) ## the commands under Wine, alone and with a Linux host; needs root and micromamba
	@$(call timed,CI=true $(call tier,windows,windows,2) tests/windows,750)

test-readme: $(READY) ## the README's commands in fresh clones of the last commit, with a friend; needs root
	@$(BIN)/python -m tests.house.walk $(ARGS)

test-all: $(MANAGERS) setup-apart site style ## both tiers and the slow checks
	@$(MAKE) --no-print-directory -j2 types all

# Offline and with an empty model cache, so that a test which needs a published model fails on every machine.
quick: $(READY)
	@HF_HUB_OFFLINE=1 HF_HUB_CACHE=$(abspath $(VENV))/no-models \
		$(call tier,quick,'(quick or not system) and not slow and not gpu',$(QUICK_WORKERS))

all: $(READY)
	@$(call tier,all,'not gpu and not windows',auto)

slowest: $(READY) ## the slowest files and tests in the last run of each tier
	@$(BIN)/python tests/slowest.py $(DURATIONS) $(ARGS)

versions: $(READY) ## commands and smoke tests with Python 3.15, the lowest torch and notebooks' libraries; downloads 7 GB
	@$(BIN)/python tests/versions.py $(ARGS)

gpu: $(READY) ## the tests that need a GPU; at most ten minutes on one
	@$(BIN)/python -m pytest -n 0 -m gpu -rs $(ARGS)

lint: style types ## ruff, the import contracts and pyright

style: $(READY)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/lint-imports

# pyright runs in the machine's Node.js 26. Without any Node.js, it downloads one.
# With a larger young generation, Node spends less of the check on collecting garbage.
types: $(MANAGERS)
	@NODE_OPTIONS=--max-semi-space-size=128 $(BIN)/pyright

format: $(READY) ## apply ruff's fixes and formatting
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

# The feature table and the example plan need whole commands, so the tests that check them also write them.
docs: $(READY) ## regenerate the reference and the generated parts of the guides
	@$(BIN)/python docs/reference/generate.py
	@SHOAL_WRITE_DOCS=1 $(BIN)/python -m pytest -n 0 -m 'not gpu' tests/cli/test_feature_matrix.py \
		tests/house/test_snippets.py::test_the_example_plan_is_current \
		tests/gpu/test_typical_plans.py::test_the_guide_has_the_plans \
		tests/gpu/test_typical_plans.py::test_the_guide_has_the_plans_of_pretraining

site: $(ZENSICAL)/.ready ## build the manual as a site with search; fails on a broken link
	@PYTHONPATH=$(abspath $(ZENSICAL)) $(BIN)/python docs/site/build.py
	@echo "To read it with search: $(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site"

ON_RECORDS := $(addprefix benchmarks/,batched_answers.py capped_stages.py finetune_defaults.py large_data.py lean_step.py own_script.py plan_accuracy.py pooled_friends.py pooled_recovery.py slow_link_pipeline.py with_a_friend.py)
# These need projects that `make setup` does not install, or further data; each script says how to run it.
WITH_PEERS := $(addprefix benchmarks/,all_weights_groups.py flower.py group_worth.py learning_rate.py two_machines.py worth.py)

bench: $(READY) ## run the benchmarks; DATA=records.jsonl adds those of published models
	@for script in $(filter-out benchmarks/_% $(ON_RECORDS) $(WITH_PEERS),$(wildcard benchmarks/*.py)); do \
		echo "== $$script"; $(BIN)/python $$script || exit 1; done
	@for script in $(if $(DATA),$(ON_RECORDS)); do echo "== $$script"; $(BIN)/python $$script "$(DATA)" || exit 1; done

clean: ## delete the virtual environment and caches
	rm -rf $(VENV) .llama $(DURATIONS) build/site build/site-staging .pytest_cache .ruff_cache .hypothesis .import_linter_cache
