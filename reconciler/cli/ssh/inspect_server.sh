# Prints the fields of ServerFacts as names and values, each ended by a NUL. Changes nothing.
fact() { printf '%s\0%s\0' "$1" "$2"; }

[ ! -r /etc/os-release ] || . /etc/os-release
fact system "${ID:-$(uname -s)}"
fact release "${VERSION_ID:-}"
fact architecture "$(dpkg --print-architecture)"
fact has_systemd "$([ -d /run/systemd/system ] && echo true || echo false)"
fact memory_kib "$(sed -n 's/^MemTotal: *\([0-9]*\).*/\1/p' /proc/meminfo)"
fact package_status "$(dpkg-query -W -f '${db:Status-Status}' mill)"
fact package_version "$(dpkg-query -W -f '${Version}' mill)"
fact addresses "$(hostname -I)"

start=$(systemctl show --value -p ExecStart mill.service)
fact agent_program "$(readlink -m "$(echo "$start" | sed -n 's/^{ path=\([^ ]*\) .*/\1/p')")"
fact agent_state "$(systemctl is-active mill.service)"
data=$(echo "$start" | sed -n 's/.* --data[ =]\([^ ]*\) .*/\1/p')
data=${data:-/var/lib/mill}
fact node_json "$(cat "$data/node.json")"
fact ca "$(cat "$data/identity/ca.pem")"
fact has_unfinished_init "$([ -e "$data/unfinished-init" ] && echo true || echo false)"
