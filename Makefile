.DEFAULT_GOAL := help
PYTHON ?= python3
BIN := .venv/bin
READY := .venv/.ready
PACKAGE ?=
# Three processes for two cores, because many tests wait for Ray or a server.
TEST_OPTIONS ?= -n 3 --dist loadgroup --no-loadscope-reorder
PACKAGES := __init__.py __init__.pyi docs infra operators tokenize_offline packing trainer pipelines

.PHONY: help setup lint check test test-fast test-gpu demo demo-model demo-compare bench peers clean

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 14

setup: $(READY)  ## make .venv with everything, at the versions of constraints.txt

$(READY): pyproject.toml constraints.txt
	command -v $(PYTHON) >/dev/null || { echo "make: no $(PYTHON) here: install Python 3.11 or newer, or say make PYTHON=..."; exit 1; }
	$(PYTHON) -m venv .venv
	$(BIN)/pip install --quiet --disable-pip-version-check --constraint constraints.txt --editable '.[all,dev]'
	mkdir -p .venv/source && ln -sfn ../.. .venv/source/nextscale  # for mypy
	touch $(READY)

lint: setup  ## format the code and fix what can be fixed
	$(BIN)/ruff format $(PACKAGES) tests
	$(BIN)/ruff check --fix $(PACKAGES) tests

check: setup  ## formatting, lint and types; changes nothing
	$(BIN)/ruff format --check $(PACKAGES) tests
	$(BIN)/ruff check $(PACKAGES) tests
	$(BIN)/mypy

test: setup  ## all tests, or those of one package: make test PACKAGE=packing
	$(BIN)/pytest $(TEST_OPTIONS) tests/$(PACKAGE)

test-fast: setup  ## the tests that take seconds
	$(BIN)/pytest $(TEST_OPTIONS) -m 'not slow' tests/$(PACKAGE)

test-gpu: setup  ## compare all GPU code with the CPU on your GPU, and measure how busy it is
	$(BIN)/python -c "import sys, torch; torch.cuda.is_available() or sys.exit('make: PyTorch finds no GPU: make test uses a simulated one')"
	$(BIN)/pytest -vs tests/test_gpu.py
	$(BIN)/python -m tests.benchmarks.gpu_stages real

demo: setup  ## curate, tokenize, pack and train on real photographs and clips
	$(BIN)/python -m nextscale.pipelines.demo

demo-model: setup  ## train a model that draws coloured shapes and describes them, and evaluate it
	$(BIN)/python -m nextscale.pipelines.demo.model

demo-compare: setup  ## train models with and without a rule for captions, and compare them
	$(BIN)/python -m nextscale.pipelines.demo.compare

bench: setup  ## the measurements of BENCHMARKS.md that need no folder of yours
	$(BIN)/python -c "from nextscale.pipelines.demo.images import write_demo_source; write_demo_source('workspace/demo-photos')"
	$(BIN)/python tests/benchmarks/scoring.py workspace/demo-photos 5
	$(BIN)/python tests/benchmarks/models.py workspace/demo-photos 3
	$(BIN)/python tests/benchmarks/ray_overhead.py
	$(BIN)/python tests/benchmarks/object_store.py
	$(BIN)/python tests/benchmarks/decisions.py 100
	$(BIN)/python tests/benchmarks/duplicates.py phase
	$(BIN)/python tests/benchmarks/what_if.py 10
	$(BIN)/python tests/benchmarks/quantizer.py
	$(BIN)/python tests/benchmarks/extraction.py workspace/demo-photos
	$(BIN)/python -m tests.benchmarks.packing_strategies
	$(BIN)/python -m tests.benchmarks.planner --documents 1000000
	$(BIN)/python -m tests.benchmarks.plan_out_of_core
	$(BIN)/python -m tests.benchmarks.slices
	$(BIN)/python tests/benchmarks/shuffle.py
	$(BIN)/python -m tests.benchmarks.reader
	$(BIN)/python -m tests.benchmarks.real_steps
	$(BIN)/python -m tests.benchmarks.step_shares
	$(BIN)/python tests/benchmarks/loss_memory.py

peers: setup  ## compare the speed with other tools, which are installed first: make peers ROWS=images
	$(BIN)/python -m tests.benchmarks.peers $(ROWS)

clean:  ## remove the demo's workspace and all caches, keep .venv
	rm -rf workspace/demo workspace/demo-photos workspace/demo-clips workspace/demo-photos-clips workspace/shapes workspace/shapes-images workspace/shuffled workspace/shuffled-images .mypy_cache .ruff_cache .pytest_cache .hypothesis build
	find . -name __pycache__ -not -path './.venv/*' -prune -exec rm -rf {} +
