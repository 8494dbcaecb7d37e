# One machine's first process: a root folder over this machine's own, devices, and then the init system.
set -eu
folder=$1 name=$2 address=$3
base=$folder/machines/$name
root=$base/root
mkdir -p "$base/changes" "$base/work" "$root"
mount --make-rprivate /
# Volatile: no machine boots twice, so nothing needs to wait for the disk.
mount -t overlay overlay -o "volatile,lowerdir=/,upperdir=$base/changes,workdir=$base/work" "$root"
mount -t proc proc "$root/proc"
# The kernel is not this machine's to change, except for its own network namespace.
mount --bind "$root/proc/sys" "$root/proc/sys"
mount --bind "$root/proc/sys/net" "$root/proc/sys/net"
mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for node in null zero full random urandom tty fuse kvm userfaultfd; do
  if [ -e "/dev/$node" ]; then cp -a "/dev/$node" "$root/dev/"; fi
done
chmod 666 "$root"/dev/null "$root"/dev/zero "$root"/dev/full "$root"/dev/random "$root"/dev/urandom "$root"/dev/tty
# As udev has them.
mkdir "$root/dev/net"
if [ -e /dev/net/tun ]; then cp -a /dev/net/tun "$root/dev/net/" && chmod 666 "$root/dev/net/tun"; fi
chroot "$root" groupadd --force --system kvm
chroot "$root" chgrp kvm /dev/kvm
chmod 660 "$root/dev/kvm"
mkdir "$root/dev/pts" "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
mount -t tmpfs tmpfs "$root/dev/shm"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
for place in run tmp; do mount -t tmpfs tmpfs "$root/$place"; done
mkdir -p "$root/mnt/shared" "$root/root/drover"
mount --bind "$folder/shared" "$root/mnt/shared"
mount --bind "$folder/installed" "$root/root/drover"
units=$root/etc/systemd/system
mkdir -p "$units"
printf '[Unit]\nRequires=basic.target\nAfter=basic.target\nAllowIsolate=yes\n' > "$units/machine.target"
for unit in systemd-udevd systemd-sysctl systemd-modules-load systemd-tmpfiles-setup-dev; do
  ln -sf /dev/null "$units/$unit.service"
done
: > "$root/etc/fstab"
# Packages may restart services, which container images forbid. apt has no archive to ask, and no hooks or manual index to wait for.
rm -rf "$root/usr/sbin/policy-rc.d" "$root/etc/apt/sources.list" "$root"/etc/apt/sources.list.d/* "$root"/etc/apt/apt.conf.d/* \
  "$root/var/lib/man-db/auto-update"
echo "$name" > "$root/etc/hostname"
hostname "$name"
while ! ip link show eth0 > /dev/null 2>&1; do sleep 0.01; done
ip link set lo up
ip address add "$address/24" dev eth0
ip link set eth0 up
cd "$root"
mkdir -p before
pivot_root . before
exec setpriv --bounding-set -sys_module env -i container=drover PATH=/usr/sbin:/usr/bin:/sbin:/bin chroot . \
  /bin/sh -c 'umount -l /before; exec /lib/systemd/systemd --system --unit=machine.target'
