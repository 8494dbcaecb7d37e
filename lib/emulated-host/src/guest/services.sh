#!/bin/sh
# Hands over to busybox's init, which keeps the services and a shell on the terminal $1 running.
ip link set lo up
{
    for nic in /sys/class/net/eth*; do
        test -e "$nic" && echo "null::respawn:/bin/udhcpc -f -O mtu -s /etc/dhcp.sh -i ${nic##*/}"
    done
    echo "null::once:/bin/acpid -d"
    echo "$1::respawn:-/bin/sh"
    echo "null::shutdown:/bin/umount -a -r"
} >/etc/inittab
exec /bin/init
