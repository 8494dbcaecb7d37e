#!/bin/sh
# The guest's first program. It loads the drivers, then starts the root disk, the services, or only a shell.
/bin/busybox mkdir -p /proc /sys /dev /tmp
/bin/busybox --install -s /bin
export PATH=/bin HOME=/ PS1='guest-shell> '
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t tmpfs tmp /tmp
while read -r module; do
    insmod "/modules/$module" || echo "insmod $module failed"
done </modules/order

root=$(sed -n 's/.*root=\([^ ]*\).*/\1/p' /proc/cmdline)
if test -n "$root"; then
    mkdir -p /root
    mount -t ext4 "$root" /root && exec switch_root /root /sbin/init
fi

# Console input goes to the virtio console if the VM has one.
tty=ttyS0
test -c /dev/hvc0 && tty=hvc0
test -x /etc/services.sh && exec /etc/services.sh "$tty"
exec setsid sh -c "exec sh -i </dev/$tty >/dev/$tty 2>&1"
