#!/usr/bin/env bash
# require-privileges.sh TARGET: fails with one message if this process cannot run containers.
source scripts/common.sh

missing=$(bash scripts/missing-privileges.sh)
case $missing in
  '') exit 0 ;;
  Linux) fail "make $1 needs Linux, such as Debian 12 or 13; only the client works here: see docs/reference/install.md" ;;
  root) remedy="run sudo make $1" ;;
  *) remedy="use a server, a virtual machine or a privileged container" ;;
esac
fail "make $1 cannot run containers here, and has installed nothing. Missing: $missing
hint: $remedy. Without that, make check and make unit work, and make test runs all tests that need no privileges"
