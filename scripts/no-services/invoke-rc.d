#!/bin/sh
# Replaces Debian's helper during packages.sh, so that no service is started, stopped or restarted.
