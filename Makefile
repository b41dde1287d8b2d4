# make install   install .venv/bin/mill and its dependencies
# make demo      run an end-to-end demo with real containers, in a few minutes
# make package   build a Debian package in dist/; for another architecture: make package ARCH=arm64
# make package FOR_PYTHON=3.12  build it for another Python version, such as that of Ubuntu 24.04
# make release URL=https://… KEY=FINGERPRINT  write packages, a signed apt repository, the wheel and the manual to dist/release/
# make release TARGETS=debian12-amd64  write a local trial with a temporary key, and only some packages
# make format    format the code
# make check     check the formatting, and run the linter and the type checker
# make unit      run the fast tests that need no containers
# make test      run the checks and all tests, including those with real containers
# make test LANES="edge git"  run only some lanes of the tests; an unknown name lists them
# make bench     run the benchmarks and compare with similar tools
# make soak      run the long soak tests; only some of them: make soak PARTS="disk vm"
# make envoy-module  recompile the Envoy module; run it after changing reconciler/edge/envoy/http1_fixup.c
# make docs      build the manual as a site in build/site
# make screenshots  regenerate the manual's screenshots of the web UI
# make clean     remove .venv, build output and caches
# Targets install missing dependencies: Debian packages with apt, Python packages from the lock file.

SHELL := /bin/bash
# Always cache bytecode, regardless of the environment: the CLI starts twice as fast.
unexport PYTHONDONTWRITEBYTECODE
# Prefer Debian's Python: servers use it, and other builds found in PATH ran half as fast.
PYTHON ?= $(firstword $(wildcard /usr/bin/python3) python3)
BIN := .venv/bin
STAMP := .venv/.installed
PACKAGES := python3-venv git containerd runc nftables iproute2 slirp4netns bind9-dnsutils curl docker-registry skopeo tcc busybox-static procps ca-certificates systemd openssh-client openssh-server gpg gpg-agent gpgv restic tini e2fsprogs pebble wireguard-tools wireguard-go apt-utils zstd
TEST_PACKAGES := chromium fonts-dejavu-core
BENCH_PACKAGES := buildah etcd-server nginx haproxy caddy postgresql gcc libc6-dev $(TEST_PACKAGES)
QEMU_PACKAGE = qemu-system-$(if $(filter aarch64,$(shell uname -m)),arm,x86)
CLIENT_PACKAGES := postgresql mariadb-server-core redis-tools python3-psycopg python3-psycopg-pool python3-redis python3-pymysql python3-grpcio python3-urllib3
SOAK_PACKAGES = $(CLIENT_PACKAGES) mariadb-client redis-server sqlite3 haproxy gcc libc6-dev ansible-core debootstrap mmdebstrap $(QEMU_PACKAGE) $(if $(shell command -v go),,golang-go) $(TEST_PACKAGES)

.DEFAULT_GOAL := help
.PHONY: help docs zig envoy-module package release screenshots demo test format check unit bench soak soak-mutants install clean

help:
	@sed -n 's/^# \(make .*\)/\1/p' Makefile

install: $(STAMP)

$(STAMP): requirements.lock pyproject.toml Makefile reconciler/buildkitd/go.sum
	@PACKAGES="$(PACKAGES)" PYTHON="$(PYTHON)" bash scripts/install.sh
	@touch $@

package: $(STAMP)
	@$(BIN)/python -m debian.build $(ARCH) $(if $(FOR_PYTHON),--python $(FOR_PYTHON))

release: $(STAMP)
	@$(BIN)/python -m debian.release --url "$$URL" --key "$$KEY" --targets "$$TARGETS" --out "$$OUT"

demo: $(STAMP)
	@$(BIN)/python -m examples.demo

docs:
	@PYTHON="$(PYTHON)" bash scripts/docs.sh

format: $(STAMP)
	$(BIN)/ruff format .

check: $(STAMP)
	$(BIN)/ruff format --check --quiet . || { echo 'error: run make format'; exit 1; }
	$(BIN)/ruff check .
	$(BIN)/mypy

unit: $(STAMP)
	@$(BIN)/python -m tests.runner.unit

test: $(STAMP)
	$(BIN)/ruff format --check --quiet . || { echo 'error: run make format'; exit 1; }
	$(BIN)/ruff check .
	@BENCH_PACKAGES="$(TEST_PACKAGES)" bash scripts/install.sh
	@PYTHON="$(PYTHON)" bash scripts/docs.sh --install
	@$(BIN)/python -m tests.runner.parallel --lanes "$(LANES)"

bench: $(STAMP)
	@BENCH_PACKAGES="$(BENCH_PACKAGES)" bash scripts/install.sh
	@$(BIN)/python -c 'from buildkitd.get import ensure_compiled; ensure_compiled("buildctl")'
	$(BIN)/python -m bench

screenshots: $(STAMP)
	@BENCH_PACKAGES="$(TEST_PACKAGES)" bash scripts/install.sh
	$(BIN)/python -m tests.ui.screenshots

soak: $(STAMP)
	@BENCH_PACKAGES="$(SOAK_PACKAGES)" bash scripts/install.sh
	@$(BIN)/python -m tests.runner.soak $(PARTS)

soak-mutants: $(STAMP)
	$(BIN)/python -m tests.sim.mutants
	$(BIN)/python -m tests.sim.whole.mutants

# A reproducible build for each supported architecture. The output is committed because servers have no compiler.
ZIG := .venv/ziglang==0.17.0
zig: $(STAMP)
	@[ -d $(ZIG) ] || $(BIN)/pip install -qq --disable-pip-version-check --no-deps --target $(ZIG) $(notdir $(ZIG))

envoy-module: zig
	@cd reconciler/edge/envoy && for machine in x86_64 aarch64; do \
	  ../../../$(ZIG)/ziglang/zig cc -target $$machine-linux-none -c -fPIC -O2 -fno-stack-protector -Wall -Wextra \
	    -Wno-unused-parameter -DSOURCE="\"$$(sha256sum < http1_fixup.c | cut -d ' ' -f 1)\"" -o ../../../$(ZIG)/http1_fixup.o http1_fixup.c && \
	  ../../../$(ZIG)/ziglang/zig ld.lld -shared -s -o http1_fixup.$$machine.so ../../../$(ZIG)/http1_fixup.o || exit 1; \
	done

clean:
	rm -rf .venv build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
