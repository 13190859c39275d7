# make help lists the common targets. Everything is installed into $(VENV); nothing outside this directory is touched.

SHELL := /bin/sh
.DEFAULT_GOAL := help

# Each is tried by running it, because a version manager's shim exists even where its version does not.
CANDIDATES := python3.15 python3 python
CAPABLE := import sys, venv; sys.exit(sys.version_info < (3, 15))
PYTHON ?= $(firstword $(foreach python,$(CANDIDATES),$(shell $(python) -c '$(CAPABLE)' >/dev/null 2>&1 && echo $(python))))

VENV ?= .venv
BIN := $(VENV)/bin
# The dependency versions to install. An empty file installs the newest.
LOCK ?= requirements.lock
# The path of uv, which installs the test environments faster than pip. Optional.
UV ?=
NODES ?= 3
BASE_HTTP ?= 8080
JOURNAL ?= sqlite:///capacity.db
WORKERS ?= 2
# Many slow tests wait for processes, leases and disks, so it takes three workers to keep two cores busy.
# Each test then takes longer, so test-slow also allows it more time.
SLOW_WORKERS ?= $(if $(filter 2,$(WORKERS)),3,$(WORKERS))
PYTEST_ARGS ?=
# The seed of `make test-long`: a fresh one, unless you pass one to repeat a run.
ifndef SEED
SEED := $(shell od -An -N3 -tu4 /dev/urandom | tr -d ' ')
endif
# The duration of `make test-long`, installs included. Its last tests can take two minutes more.
LONG_MINUTES ?= 55
COSTS_ARGS ?=
BENCH_ARGS ?=
COMPARE_ARGS ?=
SEEDS ?= 2000
SIMULATE_ARGS ?=
MINUTES ?= 10
SYSTEM_MINUTES ?= 120
NEMESIS_ARGS ?=
LINTED := actorkit examples tests bench docs .ci _actorkit_alembic.py _actorkit_main.py pytest_actorkit.py
PYTEST := -m pytest -n $(WORKERS) --dist worksteal
# The parts that install come first, so that a slow install shortens all later parts and starves none.
LONG := test-newest test-system nemesis test-seeds
# The tests that .ci/run leaves to .ci/release. pyproject.toml describes the markers.
RELEASE_CHECK := (heavy or old_release or mutation)

# Tests start hundreds of Python processes. Without cached bytecode, each one compiles the package again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help run test test-slow test-long $(LONG) coverage simulate check docs reference bench bench-release compare plots format lock clean
.PHONY: test-heavy test-old-releases test-mutations
.PHONY: check-source check-mypy check-pyright
.PHONY: costs budgets

help:
	@echo 'make run        start the capacity service (NODES=$(NODES) BASE_HTTP=$(BASE_HTTP) JOURNAL=$(JOURNAL))'
	@echo 'make test       run the fast tests (PYTEST_ARGS="-k gate" selects some)'
	@echo 'make test-slow  run the tests of edge cases, real processes, PostgreSQL and the browser'
	@echo 'make check      run ruff, mypy, pyright, import-linter, and the checks of the released API and the reference'
	@echo 'make format     format the code, and apply the fixes that ruff offers'
	@echo 'make docs       build the manual into build/docs/html'
	@echo 'make bench      measure actorkit against its baselines (BENCH_ARGS="ways_in fail_over" selects some)'
	@echo 'make clean      remove the environment, caches and build results (journals stay)'
	@echo
	@echo 'docs/contributing names the targets for releases and special changes.'
	@echo 'PYTHON=$(if $(PYTHON),$(PYTHON),none found that is 3.15 or newer) VENV=$(VENV)'

run: $(VENV)/.ready-to-run
	@exec $(BIN)/python -m examples.capacity_service cluster --nodes $(NODES) --base-http $(BASE_HTTP) --journal '$(JOURNAL)'

# docs/contributing/tests.md describes the tiers. PYTHONHASHSEED fixes the iteration order of sets.
test: $(VENV)/.ready-to-test
	PYTHONHASHSEED=0 $(BIN)/python $(PYTEST) --fast $(PYTEST_ARGS)

test-slow: MARKERS := (thorough or slow) and not $(RELEASE_CHECK)
test-heavy: MARKERS := heavy
test-old-releases: MARKERS := old_release
test-mutations: MARKERS := mutation
test-slow test-heavy test-old-releases test-mutations: $(VENV)/.ready-to-develop
	PYTHONHASHSEED=0 $(BIN)/python $(PYTEST) -n $(SLOW_WORKERS) --timeout 240 -m '$(MARKERS) and not long' $(PYTEST_ARGS)

costs: $(VENV)/.ready-to-develop
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.costs $(COSTS_ARGS)

budgets: $(VENV)/.ready-to-develop
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.costs --write

# test-long sets LONG_END, a Unix time. Each part gets a percentage of the time that is left when its tests start.
test-newest: SHARE := 12
test-system nemesis: SHARE := 20
test-seeds: SHARE := 100
ifdef LONG_END
SHARE_S = ($(LONG_END) - $$(date +%s)) * $(SHARE) / 100
SAMPLE = --sample-until=$$(($$(date +%s) + $(SHARE_S))) --sample-seed=$(SEED) \
	--sample-command='make $@ SEED=$(SEED)'
# The two searches stop by themselves. Each gets whole minutes, and at least one.
MINUTES = $$(($(SHARE_S) < 60 ? 1 : $(SHARE_S) / 60))
SYSTEM_MINUTES = $(MINUTES)
unexport SYSTEM_MINUTES
# The three databases run side by side. The other long tests of tests/system are in the sample of test-seeds.
SYSTEM_TESTS := -n 3 tests/system/test_search.py::test_for_a_long_time
else
SYSTEM_TESTS := tests/system
endif

test-long:
	$(MAKE) --keep-going SEED=$(SEED) LONG_END=$$(($$(date +%s) + 60 * $(LONG_MINUTES))) $(LONG)

test-seeds: $(VENV)/.ready-to-develop
	PYTHONHASHSEED=$(SEED) $(BIN)/python $(PYTEST) --timeout 1200 -m 'long or randomized' \
		--sim-seed=$(SEED) --hypothesis-profile=fresh --hypothesis-seed=$(SEED) $(SAMPLE) $(PYTEST_ARGS)

test-system: $(VENV)/.ready-to-develop
	SYSTEM_MINUTES=$(SYSTEM_MINUTES) PYTHONHASHSEED=$(SEED) $(BIN)/python $(PYTEST) -m long $(SYSTEM_TESTS) \
		--sim-seed=$(SEED) $(PYTEST_ARGS)

# Starts from a new environment with the locked versions, and then upgrades them.
test-newest:
	rm -rf build/newest
	$(MAKE) VENV=build/newest build/newest/.ready-to-develop
	build/newest/bin/python -m pip install --quiet --disable-pip-version-check --upgrade --upgrade-strategy eager -e '.[dev]'
	@echo 'Versions that differ from $(LOCK):'
	@build/newest/bin/python -m pip freeze --exclude-editable | grep -vxFf $(LOCK) || echo none
	PYTHONHASHSEED=0 build/newest/bin/python $(PYTEST) --timeout 240 -m 'not long' $(SAMPLE) $(PYTEST_ARGS)

# Tracing slows the tests down, so they get more time. The report is printed even if a test fails.
coverage: export COVERAGE_FILE := $(abspath build/coverage/data)
coverage: $(VENV)/.ready-to-develop
	rm -rf build/coverage
	mkdir -p build/coverage
	$(BIN)/python -m coverage run $(PYTEST) -m 'not long' --timeout 600 $(PYTEST_ARGS); status=$$?; \
		$(BIN)/python -m coverage combine --quiet && \
		$(BIN)/python -m coverage json --quiet -o build/coverage/report.json && \
		$(BIN)/python -m tests.support.coverage_report build/coverage/report.json && exit $$status

# A failing run is made smaller and kept where the tests of seeds run it again.
simulate: $(VENV)/.ready-to-develop
	@$(BIN)/python -m actorkit.testing.simulation.command tests.simulation.trials:CAPACITY --seeds $(SEEDS) \
		--cases tests/simulation/regressions $(SIMULATE_ARGS)

# Prints its seed first: NEMESIS_ARGS="--seed 7" does the same again, as far as real processes can. With "--links namespaces"
# nodes are cut off by a router between network namespaces, else by proxies.
nemesis: $(VENV)/.ready-to-develop
	@$(BIN)/python -m tests.processes.nemesis --minutes $(MINUTES) $(NEMESIS_ARGS)

# Three targets, so that `make --jobs 2 check` uses two cores.
check: check-source check-mypy check-pyright

check-source: $(VENV)/.ready-to-develop
	$(BIN)/python -m ruff check $(LINTED)
	$(BIN)/python -m ruff format --check $(LINTED)
	$(BIN)/lint-imports --no-logo
	$(BIN)/python -m tests.compatibility.surface
	$(BIN)/python -m docs._ext.reference --check

check-mypy: $(VENV)/.ready-to-develop
	$(BIN)/python -m mypy

check-pyright: $(VENV)/.ready-to-develop
	PATH="$(abspath $(VENV))/programs/nodejs/bin:$$PATH" $(BIN)/python -m pyright --pythonpath $(BIN)/python

docs: $(VENV)/.ready-to-develop
	$(BIN)/python -m sphinx --jobs auto --quiet --fail-on-warning --fresh-env --doctree-dir build/docs/doctrees docs build/docs/html

reference: $(VENV)/.ready-to-develop
	$(BIN)/python -m docs._ext.reference

bench: $(VENV)/.ready-to-develop
	$(BIN)/python -m bench $(BENCH_ARGS)

bench-release: $(VENV)/.ready-to-develop
	$(BIN)/python -m bench.release $(BENCH_ARGS)

compare: $(VENV)/.ready-to-develop
	$(BIN)/python -m bench.compare $(COMPARE_ARGS)

plots: $(VENV)/.ready-to-develop
	$(BIN)/python -m docs._plots

format: $(VENV)/.ready-to-develop
	$(BIN)/python -m ruff check --fix $(LINTED)
	$(BIN)/python -m ruff format $(LINTED)

lock:
	rm -rf build/lock
	$(PYTHON) -m venv build/lock
	build/lock/bin/python -m pip install --quiet --disable-pip-version-check -e '.[dev]'
	build/lock/bin/python -m pip freeze --exclude-editable >build/lock/versions
	{ echo '# Written by "make lock" for "pip install --constraint": versions. What is needed, pyproject.toml says.'; \
		cat build/lock/versions; } >$(LOCK)
	rm -rf build/lock

clean:
	rm -rf $(VENV) build dist bench/results .mypy_cache .pytest_cache .ruff_cache .hypothesis .import_linter_cache
	find actorkit examples tests bench -name __pycache__ -type d -prune -exec rm -rf {} +

# Debian and Ubuntu keep ensurepip in the package python3-venv. Without it, pip comes from the package that ensurepip
# would use, which apt downloads without root.
$(BIN)/python:
	@test -n "$(PYTHON)" || { \
		echo 'No Python 3.15 or newer was found that can make virtual environments.' >&2; \
		echo 'Install one (as with: uv python install 3.15), or name it: make PYTHON=/path/to/python3' >&2; \
		exit 1; }
	$(PYTHON) -m venv --without-pip $(VENV)
	@$@ -m ensurepip --default-pip >/dev/null 2>&1 || ( \
		scratch=$$(mktemp -d) && trap 'rm -rf "$$scratch"' EXIT && cd "$$scratch" && \
		apt-get -qq download python3-pip-whl && dpkg-deb --extract python3-pip-whl_*.deb . && \
		set -- usr/share/python-wheels/pip-*.whl && \
		"$(abspath $@)" "$$1/pip" install --quiet --no-index "$$1" \
	) || { \
		rm -f $(BIN)/python*; \
		echo '$(PYTHON) cannot install pip. On Debian and Ubuntu: sudo apt update && sudo apt install python3-venv' >&2; \
		exit 1; }

$(VENV)/.ready-to-run: pyproject.toml $(LOCK) | $(BIN)/python
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint $(LOCK) -e '.[postgres]'
	@touch $@

# The tests import a fraction of the installed modules, so compiling all of them would take longer than it saves.
$(VENV)/.ready-to-test: pyproject.toml $(LOCK) | $(BIN)/python
	$(if $(UV),$(UV) pip install --quiet --python $(BIN)/python --constraint $(LOCK) -e '.[test-fast]' ||) \
		$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --constraint $(LOCK) -e '.[test-fast]'
	@touch $(VENV)/.ready-to-run $@

$(VENV)/.ready-to-develop: pyproject.toml $(LOCK) tests/support/typescript/package-lock.json tests/support/programs.py | $(BIN)/python
	$(if $(UV),$(UV) pip install --quiet --compile-bytecode --python $(BIN)/python --constraint $(LOCK) -e '.[dev]' ||) \
		$(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint $(LOCK) -e '.[dev]'
	$(BIN)/python -m tests.support.programs
	@touch $(VENV)/.ready-to-run $(VENV)/.ready-to-test $@
