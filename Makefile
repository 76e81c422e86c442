# make demo | quick | test | check | bench | package ... on Debian or Ubuntu.
# Every target does its own set-up, once.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
.DEFAULT_GOAL := help
unexport PYTHONDONTWRITEBYTECODE # modules are compiled once, not by each process

VENV := .venv
BIN := $(VENV)/bin
export PYTHON ?=
RUN_TIME := $(VENV)/run-time
STAMP := $(VENV)/stamp
# libtorrent has no build for a later Python. So packages have this one inside, and whatever needs
# BitTorrent runs in a second environment.
PACKAGED_PYTHON := 3.13
VENV_BT := build/bittorrent-venv
BIN_BT := $(VENV_BT)/bin
STAMP_BT := $(VENV_BT)/stamp
SUDO = $(or $(shell command -v sudo),$(error this needs root: run it as root, or install sudo)) --preserve-env=PATH
AS_ROOT = $(if $(filter 0,$(shell id -u)),,$(SUDO))
TEST_PACKAGES := $(shell sed 's/\#.*//' packaging/apt/test.txt)
BENCHES := hit rights idle single memory soak pair limit lazy gossip gossip_join failover dashboard rollouts preheat control crowd wave fast models datasets zones
FUZZ_S ?= 10
WORKERS ?= $(shell echo $$((2 * $$(nproc))))
SIDE_BY_SIDE := --numprocesses=$(WORKERS) --dist=load
ONLY ?=
NAMED = $(shell grep -rli --include='test_*.py' -e '$(ONLY)' tests)
PART = $(if $(wildcard $(firstword $(subst ::, ,$(ONLY)))),'$(ONLY)',-k '$(ONLY)' \
	$(or $(NAMED),$(error no test is named $(ONLY))))
PYTEST = $(AS_ROOT) $(BIN)/python -m pytest -o tmp_path_retention_policy=failed
PYTEST_BT = $(AS_ROOT) $(BIN_BT)/python -m pytest -o tmp_path_retention_policy=failed
# ONLY may select nothing in one of the environments: pytest's status is then 5.
SELECTED = $(if $(ONLY),$(PART) || (($$? == 5)))

.PHONY: help
help: ## this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

.PHONY: demo
demo: $(RUN_TIME) ## a registry and three nodes on this machine, one image pulled through all of them
	@$(BIN)/eagle-node demo

.PHONY: quick
quick: check ## make check, and all tests that start no process
	$(PYTEST) -p tests.support.no_processes -m "not slow and not libtorrent" --hypothesis-profile=quick $(SIDE_BY_SIDE) --quiet

.PHONY: test
test: $(STAMP) $(STAMP_BT) test-tools ## all tests but the slow ones, or those of ONLY=PATH or ONLY=WORD (root)
	@# Compile all modules once, before the workers start.
	@[ -d tests/__pycache__ ] || $(PYTEST) --collect-only -qq $(if $(ONLY),$(PART)) >/dev/null || true
	$(PYTEST) -m "not slow and not libtorrent" $(SIDE_BY_SIDE) --durations=10 --durations-min=1 $(SELECTED)
	$(PYTEST_BT) -m "not slow and libtorrent" $(SIDE_BY_SIDE) $(SELECTED)

.PHONY: test-slow
test-slow: $(STAMP) $(STAMP_BT) test-tools ## the tests that are too long for make test
	@.ci/apt-install chromium || echo "without a browser, its tests are skipped"
	@command -v promtool >/dev/null || .ci/apt-install prometheus || echo "without promtool, its test is skipped"
	$(AS_ROOT) $(BIN)/python -m tests.support.go_program
	$(BIN)/python -m tests.support.model_clients
	$(BIN)/python -m tests.differential install
	$(PYTEST) -m "slow and not libtorrent"
	$(PYTEST_BT) -m "slow and libtorrent"
	$(PYTEST_BT) -m "hypothesis and not slow" --hypothesis-profile=search $(SIDE_BY_SIDE)
	$(BIN)/python -m tests.public_hub
	@# Builds need the package index, which tests cannot reach.
	$(MAKE) package package-twice

.PHONY: test-clients
test-clients: $(STAMP) test-tools ## real clients directly and through nodes, against odd origins (part of test-slow)
	$(BIN)/python -m tests.support.model_clients
	$(BIN)/python -m tests.differential install
	$(PYTEST) tests/differential $(if $(ONLY),-k '$(ONLY)')
	$(BIN)/python -m tests.differential table

.PHONY: nemesis
nemesis: $(STAMP_BT) test-tools ## pulls under ten seeded schedules of faults (root; 40 minutes)
	$(AS_ROOT) $(BIN_BT)/python -m tests.nemesis

.PHONY: test-kubernetes
test-kubernetes: $(STAMP) test-tools ## the chart and the packaged image in a real cluster (root, micromamba; 20 minutes)
	@$(AS_ROOT) $(BIN)/python -m tests.kubernetes.tools
	$(MAKE) package-image
	$(PYTEST) tests/kubernetes $(if $(ONLY),-k '$(ONLY)') --verbose --exitfirst

.PHONY: test-fresh
test-fresh: ## the README's first commands on a bare Debian 12 and 13 (root; slow)
	@.ci/apt-install debootstrap
	$(AS_ROOT) $$(.ci/find-python) -m tests.fresh demo test

.PHONY: check
check: $(STAMP) ## format, lint, types, imports between packages
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

.PHONY: format
format: $(STAMP) ## format the sources
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

.PHONY: screenshots
screenshots: $(STAMP) ## regenerate the dashboard screenshots (build/screenshots, docs)
	$(BIN)/python -m tests.tui.pictures build/screenshots
	$(BIN)/python -m tests.tui.pictures --goldens

.PHONY: animation
animation: $(STAMP) ## record the wave of demo --tui as the README's picture (one minute)
	$(BIN)/python -m tests.tui.animation

.PHONY: docs
docs: $(STAMP) ## regenerate docs/commands.md, docs/options.md and examples/config/reference.toml
	$(BIN)/python -m eagle_node.config.documents
	$(BIN)/python -m eagle_node.cli.reference

SITE_VENV := build/site-venv
MKDOCS ?= build

.PHONY: site
site: $(SITE_VENV)/stamp ## the documentation as a web site, in build/site; a warning fails
	NO_MKDOCS_2_WARNING=1 $(SITE_VENV)/bin/mkdocs $(MKDOCS)

.PHONY: check-workflows
check-workflows: $(SITE_VENV)/stamp ## the GitHub workflows, with zizmor and actionlint (which must be on the PATH)
	$(SITE_VENV)/bin/zizmor --offline --strict-collection .github
	actionlint

$(SITE_VENV)/stamp: .ci/site/requirements.txt
	@.ci/install $(SITE_VENV) $< 200
	@touch $@

.PHONY: record
record: $(STAMP) ## record messages, names and a data directory for tests/wire (docs/stability.md)
	$(BIN)/python -m tests.wire

.PHONY: bench
bench: $(STAMP_BT) test-tools ## all benchmarks, one after the other
	@for name in $(BENCHES); do echo "== $$name"; $(AS_ROOT) $(BIN_BT)/python -m tests.bench.$$name; done

.PHONY: fuzz
fuzz: $(STAMP_BT) ## every parser of network input with atheris, FUZZ_S seconds each (default: 10)
	@.ci/install $(VENV_BT) tests/fuzz/requirements.txt 150
	$(BIN_BT)/python -m tests.fuzz --seconds $(FUZZ_S)

LOCK := $(BIN)/uv pip compile --quiet --generate-hashes --no-strip-extras --python-version $(PACKAGED_PYTHON) \
	--custom-compile-command "make lock"

.PHONY: lock
lock: | $(BIN)/uv ## regenerate the lock files (newest releases: LOCK_FLAGS=--upgrade)
	for tools in .ci .ci/conda .ci/site packaging tests/chart tests/differential tests/fuzz tests/integration/models; do \
		$(LOCK) $(LOCK_FLAGS) $$tools/requirements.in --output-file $$tools/requirements.txt; done
	$(LOCK) $(LOCK_FLAGS) pyproject.toml --extra otel --output-file requirements.lock
	@# uv keeps markers only with --universal, which would add other systems' packages to the artefacts.
	sed -i -E "s/^libtorrent==[^ ]+/& ; python_version < '3.14'/" requirements.lock
	$(LOCK) $(LOCK_FLAGS) pyproject.toml --extra otel --extra postgresql --extra dev --constraints requirements.lock \
		--universal --output-file requirements-dev.lock

.PHONY: test-tools
test-tools:
	@.ci/apt-install $(TEST_PACKAGES)

PACK := build/packaging-venv
PACK_STAMP := $(PACK)/stamp
KINDS := wheel pex pyz executable deb rpm image chart sbom
NFPM_VERSION := v2.48.0
NFPM_BUILT := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/eagle-node-tests/nfpm-$(NFPM_VERSION)/nfpm
# One on the PATH saves the build. A release always takes that of NFPM_VERSION.
NFPM ?= $(or $(shell command -v nfpm),$(NFPM_BUILT))
NATIVE := $(shell uname -m)
ARCH ?= $(NATIVE)
ifeq ($(ARCH),$(NATIVE))
ARTEFACTS := $(KINDS)
PROVEN := wheel pex pyz executable deb rpm image engines systemd hosts second-day ansible dnf installer
PROOF_TOOLS := packaging/apt/package.txt packaging/apt/release.txt
DIST ?= dist
else
ARTEFACTS := wheel pex pyz sbom
PROVEN := pex pyz
PROOF_TOOLS := packaging/apt/package.txt packaging/apt/foreign.txt
DIST ?= dist/$(ARCH)
endif
PACK_PYTHON = PATH="$(dir $(NFPM)):$$PATH" PYTHONPATH=packaging $(PACK)/bin/python
EAGLE_PACKAGING = $(PACK_PYTHON) -m eagle_packaging --arch $(ARCH) --dist $(DIST)

.PHONY: package
package: $(PACK_STAMP) package-check ## build and test the artefacts for ARCH (root)
	$(EAGLE_PACKAGING) $(ARTEFACTS)
	$(MAKE) package-test

.PHONY: $(KINDS:%=package-%)
$(KINDS:%=package-%): package-%: $(PACK_STAMP)
	$(EAGLE_PACKAGING) $*

package package-deb package-rpm package-twice release-files: $(NFPM)

# It is said before the first step, whichever that is.
ifneq ($(filter package package-deb package-rpm,$(MAKECMDGOALS)),)
$(info A package takes one to three minutes.)
$(if $(wildcard $(NFPM)),,$(info This first one takes five more: it downloads Go and compiles nFPM, unless nfpm is on the PATH.))
endif

# A release packs conda-forge's Python, which runs on old systems. docs/release.md has the settings.
RELEASE_PYTHON := build/release/python
OLD_GLIBC := build/packaging/glibc-2.28
AS_RELEASE := PACK=build/release/venv PYTHON=$(CURDIR)/$(RELEASE_PYTHON)/bin/python DIST=build/release/dist \
	NFPM=$(NFPM_BUILT)
CONDA_CREATE = $(or $(shell command -v micromamba),$(error a release needs micromamba: see docs/release.md)) \
	create --quiet --yes --override-channels --channel conda-forge --prefix $(CURDIR)/$@

.PHONY: release release-files
release: | $(RELEASE_PYTHON) ## all artefacts, checksums, notes and repositories, in dist/release (docs/release.md)
	@git diff --quiet HEAD || { echo "error: commit your changes first; the version names the commit" >&2; exit 1; }
	$(MAKE) release-files $(AS_RELEASE)

release-files: $(PACK_STAMP)
	@.ci/apt-install $(shell sed 's/\#.*//' packaging/apt/release.txt)
	$(EAGLE_PACKAGING) --release dist/release $(KINDS)

.PHONY: release-test
release-test: | $(OLD_GLIBC) ## pull a real image through each artefact of make release, also on glibc 2.28 (root)
	$(MAKE) package-test DIST=build/release/dist

$(RELEASE_PYTHON):
	$(CONDA_CREATE) python=$(PACKAGED_PYTHON) libstdcxx

$(OLD_GLIBC):
	$(CONDA_CREATE) sysroot_linux-$(if $(filter x86_64,$(NATIVE)),64,$(NATIVE))=2.28 libzlib

$(NFPM_BUILT): | $(PACK_STAMP)
	@.ci/install $(PACK) tests/chart/requirements.txt 300
	GOBIN=$(@D) CGO_ENABLED=0 $(PACK)/bin/go install github.com/goreleaser/nfpm/v2/cmd/nfpm@$(NFPM_VERSION)

# The package of the former release, from which a test upgrades. It is built once.
FORMER_RELEASE := f99575b2
FORMER := build/packaging/former

$(FORMER): | $(NFPM)
	rm -rf $@.part
	git clone --quiet --no-checkout . $@.part
	git -C $@.part checkout --quiet $(FORMER_RELEASE)
	env -u MAKEFLAGS -u DIST -u PACK PYTHON=$$(.ci/find-python $(PACKAGED_PYTHON)) \
		make -C $@.part package-deb NFPM=$(abspath $(NFPM))
	mv $@.part/dist $@
	rm -rf $@.part

.PHONY: package-test
package-test: $(STAMP) test-tools $(if $(filter second-day,$(PROVEN)),$(FORMER)) ## pull a real image through each artefact in dist/ (root)
	@.ci/apt-install $(shell sed 's/\#.*//' $(PROOF_TOOLS))
	@command -v docker >/dev/null || .ci/apt-install docker-cli
	$(AS_ROOT) $(BIN)/python -m tests.artefacts --arch $(ARCH) --dist $(DIST) $(PROVEN)

.PHONY: package-bench
package-bench: $(STAMP) test-tools ## size, start-up time and memory of each artefact in dist/ (root)
	@.ci/apt-install $(shell sed 's/\#.*//' packaging/apt/package.txt)
	$(AS_ROOT) $(BIN)/python -m tests.bench.artefacts --dist $(DIST)

.PHONY: package-check
package-check: $(PACK_STAMP) ## validate the Kubernetes example against several releases
	PYTHONPATH=packaging $(PACK)/bin/python -m eagle_packaging.manifests examples/kubernetes/eagle-node.yaml

.PHONY: chart
chart: $(STAMP) $(PACK_STAMP) ## lint the Helm chart, regenerate examples/kubernetes (takes minutes)
	@.ci/install $(VENV) tests/chart/requirements.txt 300
	PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python -m tests.chart build/chart
	PYTHONPATH=packaging $(PACK)/bin/python -m eagle_packaging.manifests build/chart/*.yaml

.PHONY: package-twice
package-twice: $(PACK_STAMP) ## build all artefacts twice and compare the bytes
	$(PACK_PYTHON) -m eagle_packaging.twice --arch $(ARCH) --dist $(DIST) $(ARTEFACTS)

$(PACK_STAMP): packaging/requirements.txt .ci/requirements.txt
	@.ci/apt-install binutils ca-certificates
	@.ci/install $(PACK) packaging/requirements.txt 100 $(PACKAGED_PYTHON)
	@# PyInstaller packs the shared library of Python, which Debian has in a package of its own.
	@python=$$(realpath $(PACK)/bin/python); [[ $$python != /usr/bin/* ]] || .ci/apt-install lib$${python##*/}
	@touch $@

.PHONY: clean
clean: ## remove all generated files
	rm -rf $(VENV) build dist *.egg-info tui/*.egg-info
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find eagle_node tui tests -name __pycache__ -type d -prune -exec rm -rf {} +

$(BIN)/uv:
	@.ci/install $(VENV) .ci/requirements.txt 100

# The demo needs only the runtime dependencies. Other targets also need the development ones.
# Once both are installed, they are updated together: old ones may conflict with new ones.
$(RUN_TIME): requirements.lock .ci/requirements.txt pyproject.toml
	@.ci/install $(VENV) $(if $(wildcard $(STAMP)),requirements-dev.lock 600,requirements.lock 200)
	@$(BIN)/uv pip install --quiet --python $(VENV) --no-deps --no-build-isolation --editable .
	@touch $@

$(STAMP): requirements-dev.lock $(RUN_TIME)
	@.ci/install $(VENV) requirements-dev.lock 600
	@touch $@

$(STAMP_BT): requirements-dev.lock .ci/requirements.txt pyproject.toml
	@.ci/install $(VENV_BT) requirements-dev.lock 600 $(PACKAGED_PYTHON)
	@$(BIN_BT)/uv pip install --quiet --python $(VENV_BT) --no-deps --no-build-isolation --editable .
	@touch $@
