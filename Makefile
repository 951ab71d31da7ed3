# Two commands: `make train` and `make test`. Each sets up everything it needs, on any machine with Python >= 3.11.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready

# Python keeps what it has compiled, even where a container turned that off: the libraries are compiled when first used.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
.PHONY: help train finetune adapt test test-system test-all gpu quick all lint style types format bench setup clean

help: ## show this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 12

$(READY): pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit("Shoal needs Python 3.11 or newer; say which with: make PYTHON=python3.11" if sys.version_info < (3, 11) else 0)'
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@echo "Installing Shoal into $(VENV) (about a minute the first time)"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --editable '.[dev,hf,lightning,tensorboard,open,parquet,exact]'
	@$(BIN)/python -c 'import torch._dynamo'
	@touch $@

setup: $(READY) ## make the virtual environment

train: $(READY) ## train the example: four workers on two islands, no leader
	@$(BIN)/shoal train examples/first-light/job.toml $(ARGS)

finetune: $(READY) ## fine-tune a published model in two stages; downloads 270 MB once
	@$(BIN)/shoal train examples/finetune/job.toml $(ARGS)

adapt: $(READY) ## adapt a small pretrained GPT to other text, on three unlike workers
	@$(BIN)/python examples/adapt/adapt.py $(ARGS)

# $(call timed,COMMAND,BUDGET IN SECONDS): report a tier's time. Only a failure of the command fails it.
timed = began=$$(date +%s); $(1); status=$$?; took=$$(($$(date +%s) - began)); \
	echo "make $@ took $$took s; its budget on two cores is $(2) s"; \
	[ $$took -le $(2) ] || echo "Over budget: ARGS=--durations=20 lists the slowest tests"; exit $$status

test: $(READY) ## lint, types, unit and simulated tests, a few real runs
	@$(call timed,$(MAKE) --no-print-directory style && $(MAKE) --no-print-directory -j2 types quick,280)

test-system: $(READY) ## whole runs, real processes and networks, published models; CI runs it after make test
	@$(call timed,$(BIN)/python -m pytest -n auto -m 'system and not slow and not gpu' $(ARGS),2100)

test-all: $(READY) style ## both tiers and the slow checks
	@$(MAKE) --no-print-directory -j2 types all

# Offline and with an empty model cache, so that a test which needs a published model fails on every machine.
quick: $(READY)
	@HF_HUB_OFFLINE=1 HF_HUB_CACHE=$(abspath $(VENV))/no-models \
		$(BIN)/python -m pytest -n auto -m 'not system and not slow and not gpu' $(ARGS)

all: $(READY)
	@$(BIN)/python -m pytest -n auto -m 'not gpu' $(ARGS)

gpu: $(READY) ## what needs a GPU (at most ten minutes on one; says what it skips and why)
	@$(BIN)/python -m pytest -n 0 -m gpu -rs $(ARGS)

lint: style types ## ruff, the floors and pyright

style: $(READY)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/lint-imports

# With a larger young generation, Node spends less of the check on collecting garbage.
types: $(READY)
	@NODE_OPTIONS=--max-semi-space-size=128 $(BIN)/pyright

format: $(READY) ## let ruff mend what it can
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

ON_RECORDS := $(addprefix benchmarks/,capped_stages.py lean_step.py plan_accuracy.py pooled_friends.py pooled_recovery.py slow_link_pipeline.py)

bench: $(READY) ## measure; prints ratios of things measured side by side. DATA=records.jsonl adds those of published models
	@for script in $(filter-out benchmarks/_% $(ON_RECORDS),$(wildcard benchmarks/*.py)); do \
		echo "== $$script"; $(BIN)/python $$script || exit 1; done
	@for script in $(if $(DATA),$(ON_RECORDS)); do echo "== $$script"; $(BIN)/python $$script "$(DATA)" || exit 1; done

clean: ## forget the virtual environment and caches
	rm -rf $(VENV) .pytest_cache .ruff_cache .hypothesis .import_linter_cache
