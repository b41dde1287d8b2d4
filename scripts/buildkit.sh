#!/usr/bin/env bash
# Links BuildKit into .venv. Unless it is cached, that compiles it, because Debian 12 does not package it.
# With --only-upgrade, a machine that has never compiled BuildKit gets only the compiler.
source scripts/common.sh

cached=$(.venv/bin/python -c 'from reconciler.buildkitd.compiler import *; print(compiled_program_cache_path(HOST_ARCHITECTURE))')
[ ! .venv/bin/buildkitd -ef "$cached" ] || exit 0
[ -e "$cached" ] || command -v go >/dev/null || bash scripts/packages.sh golang-go
# `mill dev` compiles it in the background. A machine that has built images must go on doing so.
[ "${1-}" != --only-upgrade ] || compgen -G "${cached%/*}/buildkitd-*64" >/dev/null || exit 0
exec .venv/bin/mill buildkit install
