#!/bin/sh
# Runs the test that the kernel parameter `test` names, and powers the host off.
export PATH=/bin HOME=/root
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t tmpfs tmp /tmp
ip link set lo up
# Until the first boot, the files belong to the user who built the disk.
test -e /cluster/context.json || chown -R 0:0 /cluster /images

sh -eu "/tests/$test"
status=$?
if test $status != 0; then
  find /tmp /cluster -name '*.log' ! -path '/cluster/c1/*' -exec tail -v -n 30 {} +
  dmesg | tail -n 20
fi
kill -KILL -1
sync
echo "$test exited with $status"
# Changing the terminal's settings waits until its output is sent.
stty -echo
poweroff -f
