# `make` lists the targets. ./clusterkit has all other commands.
#
# `make submit TASK=name WAIT=no` runs `clusterkit submit name --no-wait` (deploy/clusterkit/entry/make.py).
# Values are passed without shell expansion. Only CLUSTER is also read from the environment.

# JSON=yes must print only JSON, even in a sub-make.
MAKEFLAGS += --no-print-directory
# Commands read variables from MAKEFLAGS, because make expands the values that it exports.
typed := $(foreach name,$(.VARIABLES),$(if $(findstring command line,$(origin $(name))),$(name)))
unexport $(typed)
# Let Python cache bytecode on first import. Precompiling all of .venv would add 6 s to the first run.
unexport PYTHONDONTWRITEBYTECODE

COMMANDS := cluster-up submit flower compare cluster-destroy
.PHONY: help $(COMMANDS) test test-component test-integration test-hosts test-release test-long upstream mutants newest bench bench-deploy bench-release lint format docs reference requirements dist

help: ## List the targets. `./clusterkit --help` lists all commands.
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / { printf "  %-18s%s\n", $$1, $$2 }' Makefile

cluster-up: ## Deploy or update the cluster, then run a health check [CLUSTER=local POOL=].
submit: ## Submit a task and print its result [TASK= ARGS= LIST=no].
flower: ## Show Flower's address [PASSWORDS=no OPEN=no].
compare: ## Compare threading, multiprocessing, Parallel Python and Celery's pools.
cluster-destroy: ## Stop the cluster and delete its data [YES=no].

run = .venv/bin/python -m clusterkit.entry.make $@ $(MAKECMDGOALS)
$(COMMANDS): .venv/.ready
	@$(run)

.DEFAULT:
	$(error no target $@. For a command, run `./clusterkit $(subst -, ,$@)`; `make help` lists the targets)

# Development targets. `only` rejects variables that a target does not accept.
only = $(if $(and $(filter 0,$(MAKELEVEL)),$(filter-out $(1) PYTHON,$(typed))),$(error $@ does not accept $(filter-out $(1) PYTHON,$(typed)); it accepts: $(or $(1),nothing)))
# `yes` turns VARIABLE=yes into an option; `quoted` shell-quotes each word of a variable.
yes = $(if $(and $(filter $(1),$(typed)),$(filter 1 yes true,$($(1)))),$(2))
quoted = $(if $(filter $(1),$(typed)),$(foreach word,$(value $(1)),'$(subst ','\'',$(word))'))

test: .venv/.ready-dev ## Run the quick tests: the units, and one local cluster [TESTS=].
	$(call only,TESTS)@.venv/bin/python tests/run.py $@

test-component: .venv/.ready-dev ## Test each part with the programs that it drives; installs system packages [TESTS=].
	$(call only,TESTS)@.venv/bin/python tests/run.py $@

test-integration: .venv/.ready-dev ## Test the guarantees on local clusters; installs system packages [TESTS=].
	$(call only,TESTS)@.venv/bin/python tests/run.py $@

test-hosts: .venv/.ready-dev ## Run the tests on a lab, Compose and pytest-celery; needs Docker [TESTS=].
	$(call only,TESTS)@.venv/bin/python tests/run.py $@

test-release: .venv/.ready-dev ## Run the long tests that a release needs; resumes after an interruption [TESTS=].
	$(call only,TESTS)@.venv/bin/python tests/run.py $@

test-long: .venv/.ready-dev ## Run all tests that CI leaves out, or a part such as SHARD=2/8 [TESTS= SHARD=].
	$(call only,TESTS SHARD)@.venv/bin/python tests/run.py $@

upstream: ## Check that the bugs of Celery and its neighbours that the kit works around still exist [ONLY=].
	$(call only,ONLY)@tests/upstream/run $(call quoted,ONLY)

mutants: .venv/.ready-dev ## Mutate the code that settles messages or gives a verdict, and list what the tests miss [MUTANTS=].
	$(call only,MUTANTS)@.venv/bin/python -m tests.tools.mutants $(call quoted,MUTANTS)

newest: .venv/.ready-dev ## Run tests with the newest release of each dependency; report updates and failures [TESTS= UPSTREAM=no].
	$(call only,TESTS UPSTREAM)@PYTHON='$(subst ','\'',$(value PYTHON))' .venv/bin/python -m tests.tools.newest $(call yes,UPSTREAM,--upstream)

bench: .venv/.ready-dev ## Benchmark the kit against other task queues in paired runs [BENCH= WORK= DISK= STORES= PROCESSES= PEERS= AGAINST= NOSTOCK=no REPEATS= QUICK=no WRITE=no JSON=no].
	$(call only,BENCH WORK DISK STORES PROCESSES PEERS AGAINST NOSTOCK REPEATS QUICK WRITE JSON)@PYTHONPATH=tests/benchmarks/app .venv/bin/python -m tests.benchmarks \
	  $(call quoted,BENCH) $(addprefix --repeats ,$(call quoted,REPEATS)) \
	  $(addprefix --work ,$(call quoted,WORK)) $(addprefix --against ,$(call quoted,AGAINST)) \
	  $(addprefix --disk ,$(call quoted,DISK)) $(addprefix --stores ,$(call quoted,STORES)) \
	  $(addprefix --processes ,$(call quoted,PROCESSES)) $(addprefix --peer ,$(call quoted,PEERS)) \
	  $(call yes,JSON,--json) $(call yes,QUICK,--quick) $(call yes,WRITE,--write) $(call yes,NOSTOCK,--no-stock)

bench-deploy: .venv/.ready-dev ## Measure deployments on labs of 4 and 16 hosts [HOSTS= WRITE=no JSON=no].
	$(call only,HOSTS WRITE JSON)@.venv/bin/python -m tests.benchmarks.deploy $(call quoted,HOSTS) \
	  $(call yes,JSON,--json) $(call yes,WRITE,--write)

bench-release: .venv/.ready-dev ## Measure a release beside a large wheel, or on many hosts against another checkout [AGAINST= HOSTS=30 REPEATS=4 KEEP=].
	$(call only,AGAINST HOSTS REPEATS KEEP)@.venv/bin/python -m tests.benchmarks.releases $(addprefix --against ,$(call quoted,AGAINST)) \
	  $(addprefix --hosts ,$(call quoted,HOSTS)) $(addprefix --repeats ,$(call quoted,REPEATS)) $(addprefix --keep ,$(call quoted,KEEP))

# The code that also runs with the Python of a host or an app, from pyproject.toml's `per-file-target-version`.
ON_HOSTS = $(patsubst %/**,%,$(shell sed -n 's/^"\(.*\)" = "py311"$$/\1/p' pyproject.toml))
lint: .venv/.ready-dev ## Run ruff on everything, mypy --strict on the source, import-linter and ansible-lint.
	$(call only)@.venv/bin/ruff format --check .
	@.venv/bin/ruff check .
	@.venv/bin/ruff check --quiet --select TID251 $(addprefix --extend-exclude ,$(ON_HOSTS)) deploy/clusterkit
	@.venv/bin/lint-imports --no-cache --no-logo
# In parallel: each takes one core for a minute.
	@.venv/bin/python -m tests.tools.lint_ansible & roles=$$!; \
	  .venv/bin/mypy $(addprefix deploy/clusterkit/,__main__.py entry extras ops); types=$$?; \
	  .venv/bin/mypy --python-version 3.11 $(filter-out ansible/roles tests/%,$(ON_HOSTS)) || types=1; \
	  .venv/bin/mypy --config-file deploy/mypy-celery.toml || types=1; \
	  wait $$roles && exit $$types

format: .venv/.ready-dev ## Format the Python code.
	$(call only)@.venv/bin/ruff format .
	@.venv/bin/ruff check --fix-only --quiet .

docs: .venv/.ready-dev ## Build the documentation site into site/, or serve it on loopback [SERVE=no].
	$(call only,SERVE)@PATH="$$PWD/.venv/bin:$$PATH" NO_MKDOCS_2_WARNING=1 mkdocs $(or $(call yes,SERVE,serve),build --strict)

reference: .venv/.ready-dev ## Generate docs/reference/ from the code.
	$(call only)@.venv/bin/python -m tests.tools.reference
	@.venv/bin/python -m tests.tools.patchtable
	@.venv/bin/python -m tests.tools.surface

requirements: .venv/.ready ## Pin the newest releases that requirements/*.in allow, with hashes.
	$(call only)@requirements/pin .venv/bin/uv
	@.venv/bin/python -m tests.tools.condapins requirements/servers.in requirements/servers.json
	@.venv/bin/python -m tests.tools.condapins

dist: .venv/.ready ## Build the wheels, the sdist, SBOMs and checksums in dist/, and test the installation.
	$(call only)@deploy/build-dist .venv

# The virtual environment is created on first use, updated when a pinned requirement changes, and replaced when PYTHON=
# names another interpreter. `make newest` uses PYTHON= for an environment of its own.
replace :=
prefix_of = $(shell '$(subst ','\'',$(1))' -c 'import os, sys; print(os.path.realpath(sys.base_prefix), sys.version)' 2>/dev/null)
ifneq ($(and $(filter PYTHON,$(typed)),$(value PYTHON),$(filter-out newest,$(MAKECMDGOALS))),)
ifneq ($(call prefix_of,$(value PYTHON)),$(call prefix_of,.venv/bin/python))
.PHONY: .venv/.ready
replace := --replace
endif
endif
.venv/.ready: requirements/bootstrap.txt requirements/control.txt pyproject.toml tasks/pyproject.toml deploy/bootstrap
	@PYTHON='$(subst ','\'',$(value PYTHON))' deploy/bootstrap $(replace) requirements/control.txt
	@touch $@

.venv/.ready-dev: .venv/.ready requirements/dev.txt
	@PYTHON='$(subst ','\'',$(value PYTHON))' deploy/bootstrap requirements/control.txt requirements/dev.txt
	@touch $@
