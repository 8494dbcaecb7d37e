# One machine's first process: a root folder over this machine's own or another release's, devices, and then the init system.
set -eu
folder=$1 name=$2 address=$3
base=$folder/machines/$name
root=$base/root
here=$(dirname "$0")
rm -rf "$base/work"
mkdir -p "$base/changes" "$base/work" "$base/disks" "$root"
mount --make-rprivate /
lower=/ system= packages=$folder/layer
if [ -e "$base/system" ]; then
  system=$base/system packages=$base/system
  lower=$folder/programs:$system
elif [ -e "$folder/layer" ]; then
  # One lower folder must not lie within another, so the layer becomes a file system of its own.
  mkdir -p "$base/layer" "$folder/programs"
  mount -t overlay overlay -o "lowerdir=$folder/layer:$folder/programs" "$base/layer"
  lower=$base/layer:/
fi
# Volatile: the page cache outlasts a machine, so nothing needs to wait for the disk.
mount -t overlay overlay -o "volatile,lowerdir=$lower,upperdir=$base/changes,workdir=$base/work" "$root"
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
if [ -e /dev/kvm ]; then
  chroot "$root" chgrp kvm /dev/kvm
  chmod 660 "$root/dev/kvm"
fi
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
for unit in systemd-udevd systemd-sysctl systemd-modules-load systemd-tmpfiles-setup-dev lvm2-monitor blk-availability; do
  ln -sf /dev/null "$units/$unit.service"
done
# A machine lists, and has nodes for, only its own block devices.
for place in block class/block; do mount -t tmpfs -o mode=755 tmpfs "$root/sys/$place"; done
mkdir -p "$root/run/lab/disks"
mount --bind "$base/disks" "$root/run/lab/disks"
losetup=$(realpath "$(command -v losetup)")
install "$system$losetup" "$here/device.sh" "$root/run/lab/"
install "$here/losetup.sh" "$root$losetup"
install "$here/disk.sh" "$root/usr/sbin/lab-disk"
# The kernel's boot id never changes. The agent's unit has a /proc of its own.
if [ -e "$base/booted" ]; then
  cat /proc/sys/kernel/random/uuid > "$root/run/lab/boot_id"
  mount --bind "$root/run/lab/boot_id" "$root/proc/sys/kernel/random/boot_id"
  mkdir -p "$root/run/systemd/system/drover-agent.service.d"
  printf '[Service]\nBindReadOnlyPaths=/run/lab/boot_id:/proc/sys/kernel/random/boot_id\n' \
    > "$root/run/systemd/system/drover-agent.service.d/boot.conf"
fi
touch "$base/booted"
cat > "$units/lab-device@.service" << END
[Unit]
DefaultDependencies=no
[Service]
Type=notify
NotifyAccess=all
Slice=system.slice
ExecStart=/run/lab/device.sh %i
END
cat > "$units/lab-disks.service" << END
[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/sbin/lab-disk attach-all
END
# Only Ceph and what a test has enabled start at boot, not the services of this machine.
rm -rf "$units/machine.target.wants"
mkdir "$units/machine.target.wants"
ln -s ../lab-disks.service "$units/machine.target.wants/"
wants=etc/systemd/system/multi-user.target.wants
for unit in "$packages/$wants"/ceph*.target "$base/changes/$wants"/*; do
  if [ -L "$unit" ]; then cp -Pf "$unit" "$units/machine.target.wants/"; fi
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
