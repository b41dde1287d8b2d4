# make install   install .venv/bin/mill and its dependencies
# make demo      run an end-to-end demo with real containers, in a few minutes
# make package   build a Debian package in dist/; for another architecture: make package ARCH=arm64
# make release URL=https://… KEY=FINGERPRINT  write packages, a signed apt repository, the wheel and the manual to dist/release/
# make release ARCH=amd64  write a local trial with a temporary key, and only one package
# make format    format the code
# make check     check the formatting, and run the linter and the type checker
# make quick     run the linter, the cheap tests and those nearest to the changed files, in about two minutes
# make quick BASE=HEAD~3  count the changes since another commit than the upstream branch or main
# make unit      run the tests that need no containers, except the slowest
# make test      run the checks and the main tests, in about 10 minutes; without root, those that need no privileges
# make test-slow run the tests that make test leaves out; CI runs both
# make test LANES="edge git"  run only some lanes of the tests; an unknown name lists them
# make coverage  run the tests with branch coverage, and list the refusals that never fired
# make bench     run the benchmarks and compare with similar tools
# make soak      run the long soak tests; only some of them: make soak PARTS="disk vm"
# make envoy-module  recompile the Envoy modules; run it after changing reconciler/edge/envoy/*.c
# make docs      build the manual as a site in build/site
# make screenshots  regenerate the manual's screenshots of the web UI
# make clean     remove .venv, build output and caches
# Each target installs the dependencies that it lacks: Debian packages with apt, Python and its packages from the lock files.

SHELL := /bin/bash
# Always cache bytecode, regardless of the environment: the CLI starts twice as fast.
unexport PYTHONDONTWRITEBYTECODE
BIN := .venv/bin
INSTALL = bash scripts/install.sh
# Run this before any test: the compiler has a low priority, so it barely advances beside test clusters.
COMPILE_BUILDCTL = $(BIN)/python -c 'from reconciler.buildkitd.compiler import ensure_compiled; ensure_compiled("buildctl")'
CAN_RUN_CONTAINERS = $(if $(shell bash scripts/missing-privileges.sh),,yes)

DEV_PACKAGES := git ca-certificates containerd runc nftables iproute2 slirp4netns e2fsprogs restic
NODE_PACKAGES := $(DEV_PACKAGES) openssh-client gpgv tini wireguard-tools wireguard-go
DEMO_PACKAGES := $(DEV_PACKAGES) docker-registry tcc bind9-dnsutils curl
RELEASE_PACKAGES := gpg gpg-agent gpgv apt-utils
UNIT_PACKAGES := $(RELEASE_PACKAGES) git ca-certificates curl docker-registry tcc openssh-client iproute2 procps restic tini nginx haproxy
BROWSER_PACKAGES := chromium fonts-dejavu-core
UNPRIVILEGED_TEST_PACKAGES := $(UNIT_PACKAGES) $(BROWSER_PACKAGES) pebble
# busybox-static would replace the busybox of Debian's initramfs; the tests then download their own copy.
BUSYBOX_PACKAGE = $(if $(wildcard /bin/busybox),,busybox-static)
TEST_PACKAGES := $(NODE_PACKAGES) $(DEMO_PACKAGES) $(UNPRIVILEGED_TEST_PACKAGES) $(BUSYBOX_PACKAGE) mariadb-client mariadb-server-core openssh-server puma redis-server ruby-sidekiq skopeo sudo systemd zstd
GO_PACKAGE = $(if $(shell command -v go),,golang-go)
# The service of an installed PostgreSQL would also start a second version.
POSTGRES_PACKAGE = $(if $(wildcard /usr/lib/postgresql/*/bin/initdb),,postgresql)
BENCH_PACKAGES = buildah etcd-server caddy gcc libc6-dev $(POSTGRES_PACKAGE) $(GO_PACKAGE) $(TEST_PACKAGES)
QEMU_PACKAGE = qemu-system-$(if $(filter aarch64,$(shell uname -m)),arm,x86)
CLIENT_PACKAGES := $(POSTGRES_PACKAGE) redis-tools python3-psycopg python3-psycopg-pool python3-redis python3-pymysql python3-grpcio python3-urllib3
SOAK_PACKAGES = $(CLIENT_PACKAGES) postgresql-postgis postgresql-postgis-scripts ruby-railties ruby-activerecord ruby-delayed-job-active-record ruby-mysql2 ruby-pg bundler libmariadb-dev pkg-config sqlite3 nodejs npm maven default-jdk-headless gcc libc6-dev ansible-core bubblewrap debootstrap mmdebstrap iptables squashfs-tools $(QEMU_PACKAGE) $(GO_PACKAGE) $(TEST_PACKAGES)

.DEFAULT_GOAL := help
.PHONY: help venv docs zig envoy-module package release screenshots demo test test-slow coverage format check quick unit bench soak soak-mutants install clean

help:
	@sed -n 's/^# \(make .*\)/\1/p' Makefile

install:
	@$(INSTALL) $(NODE_PACKAGES)
	@bash scripts/buildkit.sh --only-upgrade

venv:
	@$(INSTALL)

package: venv
	@$(BIN)/python -m debian.build $(ARCH)

release:
	@$(INSTALL) $(RELEASE_PACKAGES)
	@$(BIN)/python -m debian.release --url "$$URL" --key "$$KEY" --architectures "$$ARCH" --out "$$OUT"

# The demo installs BuildKit when it first builds an image.
demo:
	@bash scripts/require-privileges.sh $@
	@$(INSTALL) $(DEMO_PACKAGES)
	@$(BIN)/python -m examples.demo

docs: venv
	@bash scripts/docs.sh

format: venv
	$(BIN)/ruff format .

check: venv
	$(BIN)/ruff format --check --quiet . || { echo 'error: run make format'; exit 1; }
	$(BIN)/ruff check .
	$(BIN)/mypy

quick: venv
	$(BIN)/ruff format --check --quiet . || { echo 'error: run make format'; exit 1; }
	$(BIN)/ruff check .
	@$(BIN)/python -m tests.runner.quick --base "$(BASE)"

unit:
	@$(INSTALL) --optional $(UNIT_PACKAGES)
	@$(BIN)/python -m tests.runner.unit

test test-slow: RUNNER = tests.runner.parallel --suite $@
coverage: RUNNER := tests.mutation.coverage_report
test test-slow coverage:
	@$(INSTALL) $(if $(CAN_RUN_CONTAINERS),$(TEST_PACKAGES),--optional $(UNPRIVILEGED_TEST_PACKAGES))
	$(BIN)/ruff format --check --quiet . || { echo 'error: run make format'; exit 1; }
	$(BIN)/ruff check .
	@$(if $(CAN_RUN_CONTAINERS),bash scripts/buildkit.sh)
	@bash scripts/docs.sh --install
	@$(BIN)/python -m $(RUNNER) --lanes "$(LANES)"

bench:
	@bash scripts/require-privileges.sh $@
	@$(INSTALL) $(BENCH_PACKAGES)
	@bash scripts/buildkit.sh
	@$(COMPILE_BUILDCTL)
	$(BIN)/python -m bench

screenshots:
	@$(INSTALL) $(BROWSER_PACKAGES)
	$(BIN)/python -m tests.ui.screenshots

soak:
	@$(INSTALL) $(SOAK_PACKAGES)
	@bash scripts/buildkit.sh
	@$(COMPILE_BUILDCTL)
	@$(BIN)/python -m tests.runner.soak $(PARTS)

soak-mutants: venv
	$(BIN)/python -m tests.sim.mutants
	$(BIN)/python -m tests.sim.whole.mutants

# A reproducible build for each supported architecture. The output is committed because servers have no compiler.
ZIG := .venv/ziglang==0.17.1
zig: venv
	@[ -d $(ZIG) ] || $(BIN)/pip install -qq --disable-pip-version-check --no-deps --target $(ZIG) $(notdir $(ZIG))

envoy-module: zig
	@cd reconciler/edge/envoy && for name in http1_fixup prompt_close; do for machine in x86_64 aarch64; do \
	  ../../../$(ZIG)/ziglang/zig cc -std=c23 -target $$machine-linux-none -c -fPIC -O2 -fno-stack-protector -Wall -Wextra \
	    -Wno-unused-parameter -DSOURCE="\"$$(sha256sum < $$name.c | cut -d ' ' -f 1)\"" -o ../../../$(ZIG)/$$name.o $$name.c && \
	  ../../../$(ZIG)/ziglang/zig ld.lld -shared -s -o $$name.$$machine.so ../../../$(ZIG)/$$name.o || exit 1; \
	done; done

clean:
	rm -rf .venv build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
