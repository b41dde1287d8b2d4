#!/bin/sh -e
# Runs at each boot of the virtual machine. Its default route leads to the namespace `outside`, which has a web
# server. The namespace `neighbour` is routed through the machine, and does not belong to mill.
connect() {
  ip netns add "$1"
  ip link add "$2" up type veth peer name eth0 netns "$1"
  ip address add "$3.1/24" dev "$2"
  ip -n "$1" address add "$3.2/24" dev eth0
  ip -n "$1" link set eth0 up
}
connect outside lan 10.99.0
connect neighbour lan2 10.98.0
ip route add default via 10.99.0.2
ip -n neighbour route add default via 10.98.0.1
ip -n outside route add 10.98.0.0/24 via 10.99.0.1
ip address add 2001:db8::1/64 dev lan nodad
ip -n outside address add 2001:db8::2/64 dev eth0 nodad

in_outside() { nsenter --net=/run/netns/outside "$@"; }
in_outside busybox httpd -p 10.99.0.2:80 -h /srv/outside
busybox httpd -p 127.0.0.1:8000 -h /srv/release
docker-registry serve /root/registry.yml >/dev/null 2>&1 &
