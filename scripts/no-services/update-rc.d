#!/bin/bash
# Wraps Debian's helper during packages.sh, so that the init script of a new package is registered as disabled.
if [[ " $MILL_NEW_PACKAGES " == *" $DPKG_MAINTSCRIPT_PACKAGE "* && $2 == defaults ]]; then
  set -- "$1" defaults-disabled
fi
exec /usr/sbin/update-rc.d "$@"
