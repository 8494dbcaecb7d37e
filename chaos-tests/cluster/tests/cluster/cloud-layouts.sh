# Makes disks that are laid out as the cloud images of Debian 12, Ubuntu 24.04 and Alpine, with another kernel.
# usage: cloud-layouts.sh FOLDER KERNEL OPTIONS    Only each boot loader's menu has the OPTIONS.
set -eu
cd "$1"
kernel=$2 options=$3
PATH=/usr/sbin:/sbin:/usr/bin:/bin
firmware='14 : start=2048, size=6144, type=21686148-6449-6e6f-744e-656564454649
15 : start=8192, size=8192, type=uefi'

# ext4 TREE DISK OFFSET_MIB SIZE LABEL
ext4() { mke2fs -q -F -t ext4 -b 4096 -L "$5" -E "offset=$(($3 << 20)),nodiscard" -d "$1" "$2" "$4"; }
# boot FOLDER KERNEL_NAME INITRD_NAME
boot() { mkdir -p "$1" && cp "$kernel" "$1/$2" && echo initrd > "$1/$3"; }
mkdir -p debian/etc debian/boot/grub ubuntu/etc ubuntu/boot ubuntu-boot/grub alpine/etc

# The root is partition 1 and lies behind those of the firmware.
boot debian/boot vmlinuz-6.1.0-28-cloud-amd64 initrd.img-6.1.0-28-cloud-amd64
cat > debian/boot/grub/grub.cfg <<END
menuentry 'Debian GNU/Linux' --class debian {
	linux	/boot/vmlinuz-6.1.0-28-cloud-amd64 $options
	initrd	/boot/initrd.img-6.1.0-28-cloud-amd64
}
END
truncate -s 48M debian.raw
printf 'label: gpt\n%s\n1 : start=16384, size=65536\n' "$firmware" | sfdisk --quiet --no-tell-kernel debian.raw
ext4 debian debian.raw 8 32M ''
qemu-img convert -c -O qcow2 debian.raw debian-12-genericcloud-amd64.qcow2

# /boot is partition 16, and the qcow2 file is called .img.
boot ubuntu-boot vmlinuz-6.8.0-51-generic initrd.img-6.8.0-51-generic
cat > ubuntu-boot/grub/grub.cfg <<END
menuentry 'Ubuntu' --class ubuntu {
	linux	/vmlinuz-6.8.0-51-generic $options
	initrd	/initrd.img-6.8.0-51-generic
}
END
truncate -s 64M ubuntu.raw
printf 'label: gpt\n%s\n16 : start=16384, size=65536, type=bc13c2ff-59e6-4262-a352-b275fd6f7172\n1 : start=81920, size=32768\n' \
  "$firmware" | sfdisk --quiet --no-tell-kernel ubuntu.raw
ext4 ubuntu-boot ubuntu.raw 8 32M BOOT
ext4 ubuntu ubuntu.raw 40 16M cloudimg-rootfs
qemu-img convert -c -O qcow2 ubuntu.raw ubuntu-24.04-server-cloudimg-amd64.img

# No partitions, but a boot sector with the signature of a partition table.
boot alpine/boot vmlinuz-virt initramfs-virt
printf 'DEFAULT menu.c32\nLABEL virt\n  MENU DEFAULT\n  LINUX vmlinuz-virt\n  INITRD initramfs-virt\n  APPEND %s\n' \
  "$options" > alpine/boot/extlinux.conf
ext4 alpine alpine.raw 0 32M /
{ yes 'Boot error' | head -c 510; printf '\125\252'; } | dd of=alpine.raw conv=notrunc status=none
qemu-img convert -O qcow2 alpine.raw nocloud_alpine-3.20.3-x86_64-bios-cloudinit-r0.qcow2
