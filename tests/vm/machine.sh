#!/bin/sh
# Runs at each boot of the virtual machine: prints one fact per line to the console, then powers off.
report() { echo "fact: $1=$(echo $2)" >/dev/console; }
wait_until() {
  for _ in $(seq 300); do eval "$1" >/dev/null 2>&1 && return; sleep 1; done
  journalctl -u mill -n 30 --no-pager >/dev/console
  report gave-up "$1"
}
healthy() { mill ps 2>/dev/null | grep -cw healthy; }
answer() { curl -s -m 60 -o /dev/null -w '%{http_code}' -H 'Host: app.example.com' http://10.99.0.1/; }

ip link add lan type dummy
ip address add 10.99.0.1/24 dev lan
ip link set lan up
docker-registry serve /root/registry.yml >/dev/null 2>&1 &
wait_until 'curl -fs http://127.0.0.1:5000/v2/'

if [ ! -e /root/second ]; then
  touch /root/second
  report version "$(mill --version)"
  mill init --advertise 10.99.0.1 >/root/init.log 2>&1
  report init $?
  systemctl enable -q --now mill
  wait_until 'mill nodes | grep -q ready'
  mill deploy -f /root/web.mill >/root/deploy.log 2>&1
  report deploy "$? $(tail -n 3 /root/deploy.log)"
  report answer "$(answer) on $(uname -m)"
  for file in memory.max memory.swap.max cpu.max pids.max; do
    report "$file" "$(cat /sys/fs/cgroup/mill*/web-*/$file)"
  done
  systemctl daemon-reload
  sleep 3
  report after-reload "$(cat /sys/fs/cgroup/mill*/web-*/memory.max)"
  mill deploy -f /root/eat.mill >/root/eat.log 2>&1
  wait_until 'mill ps | grep -qi "out of memory"'
  report eat "$(mill ps | grep -ci "out of memory")"
  mill delete eat >/dev/null 2>&1
  report sshd-before-containers "$(cat /proc/$(pgrep -o -f 'mill agent')/oom_score_adj) $(cat /proc/$(pgrep -o -x server)/oom_score_adj)"
  systemctl restart mill
  wait_until '[ "$(healthy)" = 1 ]'
  report after-restart "$(healthy) $(mill ps | tail -n +2)"
else
  wait_until '[ "$(answer)" = 200 ]'
  report second-boot "$(answer)"
fi
systemctl poweroff
