#!/usr/bin/env bash
# apt.sh ARGUMENT...: runs apt-get once no other process holds its locks, and writes all its output to stdout.
# apt's own DPkg::Lock::Timeout covers neither the package lists nor the downloads.
timeout_s=1800 # the first automatic update of a new server can take many minutes
next_notice_s=0
while true; do
  output=$(LC_ALL=C apt-get "$@" 2>&1)
  status=$?
  holder=$(sed -n 's/^E: Could not get lock //p' <<<"$output" | head -n 1)
  [ -n "$holder" ] || break
  if [ $SECONDS -ge $timeout_s ]; then
    echo "error: apt is still locked after 30 minutes: $holder" >&2
    echo "hint: let that process finish, then try again" >&2
    exit 75 # EX_TEMPFAIL
  fi
  if [ $SECONDS -ge $next_notice_s ]; then
    echo "waiting for another apt process, such as an automatic update, to release $holder" >&2
    next_notice_s=$((SECONDS + 60))
  fi
  sleep 1
done
echo "$output"
exit $status
