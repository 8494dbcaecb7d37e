#!/bin/sh
# Applies a DHCP lease. udhcpc passes the event as $1 and the lease in the environment.
# shellcheck disable=SC2154
case "$1" in
deconfig)
    ip -4 addr flush dev "$interface"
    ip link set "$interface" up
    ;;
bound)
    test -n "$mtu" && ip link set "$interface" mtu "$mtu"
    test -n "$hostname" && hostname "$hostname"
    for server in $dns; do echo "nameserver $server"; done >/etc/resolv.conf
    ip addr add "$ip/$mask" dev "$interface"
    test -n "$router" && ip route add default via "${router%% *}" dev "$interface"
    ;;
esac
exit 0
