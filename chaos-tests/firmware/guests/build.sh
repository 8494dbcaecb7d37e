#!/bin/bash
# Builds guests for the firmware tests from Debian's packages, and prints their paths. It needs no privileges.
#
#   usage: build.sh NAME...
#
#   grub.iso       GRUB's menu on screen and serial port, for UEFI and BIOS
#   data.iso       a CD with the label OTHER_CD that does not boot
#   memtest.iso    memtest86+ as Debian ships it
#   debian.qcow2   Debian's kernel on an xfs /boot, for UEFI; see debian-init.sh
#   installer.iso  Debian's graphical installer, for BIOS; it reports that it has no NIC, then asks for the hostname
#   appliance.ova  a VM whose disk has GRUB for BIOS
#   shell.qcow2    Debian's kernel on ext4, for UEFI and direct boot, with kdump's tools and the guest agent; see shell-init.sh
#   kernel.bin     Debian's kernel
#   fio.initrd     an initramfs for that kernel, with the same shell and fio; see fio-load.sh
#   network.initrd another with that shell, a network driver and udp-stream.c
#   pxe.initrd     an archive with dnsmasq, its libraries, and GRUB for UEFI to serve by TFTP
#   grub-font.h    the glyphs of GRUB's font
#
# Guests and unpacked packages stay in target/firmware-guests. A guest is built again when a file of this folder changes.
set -euo pipefail
shopt -s inherit_errexit
export PATH=$PATH:/usr/sbin:/sbin LC_ALL=C
sources=$(dirname "$(realpath "$0")")
cache=$(realpath -m "${CARGO_TARGET_DIR:-$sources/../../../target}")/firmware-guests
source "$sources/modules.sh"

# Prints the direct dependencies of package $1 whose names match $2.
dependencies() {
  apt-cache depends --important "$1" | sed -n "s/^ *Depends: \($2.*\)/\1/p"
}

# Prints the packages of libraries that the given packages need and this machine lacks.
missing_libraries() {
  apt-get --simulate --no-install-recommends install "$@" | sed -n 's/^Inst \(lib[^ ]*\).*/\1/p'
}

# Prints the folder that holds the files of the given packages. The first one names it.
unpacked() {
  local folder=$cache/packages/$1 archive
  if ! test -d "$folder"; then
    mkdir archives
    (cd archives && apt-get -qq -o APT::Sandbox::User="$(id -un)" download "$@" >&2)
    for archive in archives/*; do dpkg-deb -x "$archive" unpacked; done
    rm -r archives
    mv unpacked "$folder"
  fi
  echo "$folder"
}

kernel_files() {
  unpacked $(dependencies linux-image-cloud-amd64 linux-image-)
}

grub_files() {
  unpacked grub-common grub-pc-bin grub-efi-amd64-bin
}

# Writes GRUB in format $1 to $2, for a configuration in the folder $3. It includes its font and all modules, so it keeps
# working without its CD.
grub_image() {
  local grub platform=${1%-eltorito} drivers="biosdisk vbe"
  grub=$(grub_files)
  test "$platform" = i386-pc || drivers=efi_gop
  tar -cf memdisk.tar -C "$grub/usr/share/grub" ascii.pf2
  "$grub/usr/bin/grub-mkimage" -d "$grub/usr/lib/grub/$platform" -O "$1" -o "$2" -m memdisk.tar -p "$3" $drivers \
    echo ext2 fat gfxterm iso9660 linux memdisk normal part_gpt part_msdos probe search serial sleep tar test xfs
}

# Writes a FAT file system of $2 MiB to $1, with the content of the folder $3.
fat() {
  mformat -C -i "$1" -T $(($2 * 2048)) -h 64 -s 32 ::
  mcopy -s -i "$1" "$3"/* ::
}

# Copies the file $1 into disk.raw, at $2 MiB.
place() {
  dd if="$1" of=disk.raw bs=1M seek="$2" conv=notrunc,sparse status=none
}

# Copies the program $2 of the packages in the folder $1 to `root`, with its libraries.
add_program() {
  local library
  cp "$(find "$1" -type f -path "*bin/$2")" root/bin
  for library in $(LD_LIBRARY_PATH=$1/usr/lib/x86_64-linux-gnu:$1/lib/x86_64-linux-gnu ldd "root/bin/$2" 2>&1 | grep -o '/[^ ]*'); do
    install -D "$library" "root${library#"$1"}"
  done
}

# Packs the folder `root` as an initramfs.
initramfs() {
  (cd root && find . | cpio -o -H newc -R 0:0 --quiet) | gzip -1
}

# Packs the folder `cd` as an ISO with the label $1. Further arguments are options of mkisofs.
iso() {
  xorrisofs -quiet -o "$name" -r -V "$@" cd
}

# Like `iso`, with GRUB for BIOS and the configuration $1.
bootable_iso() {
  install -D -m 644 "$sources/$1" cd/grub/grub.cfg
  grub_image i386-pc-eltorito cd/grub/bios.img /grub
  iso "$2" -b grub/bios.img -no-emul-boot -boot-load-size 4 -boot-info-table "${@:3}"
}

build_grub() {
  mkdir -p cd esp/EFI/BOOT
  grub_image x86_64-efi esp/EFI/BOOT/BOOTX64.EFI /grub
  fat cd/esp.img 1 esp
  bootable_iso menu.cfg GRUB_CD -eltorito-alt-boot -e esp.img -no-emul-boot
}

build_data() {
  mkdir cd
  iso OTHER_CD
}

build_memtest() {
  cp "$(unpacked memtest86+)/usr/lib/memtest86+/memtest86+x64.iso" "$name"
}

build_grub-font() {
  cp "$(grub_files)/usr/share/grub/ascii.h" "$name"
}

build_debian() {
  local kernel tools program module
  kernel=$(kernel_files)
  tools=$(unpacked efibootmgr busybox-static $(dependencies efibootmgr 'lib[ep]'))
  mkdir -p root/{bin,modules} esp/EFI/{BOOT,debian}
  install "$sources/debian-init.sh" root/init
  for program in busybox efibootmgr; do add_program "$tools" $program; done
  for module in virtio_pci virtio_blk efivarfs vfat nls_cp437 nls_ascii; do add_module "$kernel" $module; done
  initramfs >initrd.img
  cp "$kernel"/boot/vmlinuz-* vmlinuz
  cp "$sources/debian.cfg" grub.cfg

  # The prototype file of mkfs.xfs(8). The file system cannot be smaller.
  printf '%s\n' unused '0 0' 'd--755 0 0' 'vmlinuz ---644 0 0 vmlinuz' 'initrd.img ---644 0 0 initrd.img' \
    'grub d--755 0 0' 'grub.cfg ---644 0 0 grub.cfg' '$' '$' >prototype
  truncate -s 300M boot.img
  mkfs.xfs -q -p prototype boot.img
  grub_image x86_64-efi esp/EFI/debian/grubx64.efi '(,gpt2)/grub'
  cp esp/EFI/debian/grubx64.efi esp/EFI/BOOT/BOOTX64.EFI
  fat esp.img 8 esp
  truncate -s 310M disk.raw
  printf '%s\n' 'label: gpt' 1MiB,8MiB,uefi 9MiB,300MiB,linux | sfdisk --quiet disk.raw
  place esp.img 1
  place boot.img 9
  qemu-img convert -f raw -O qcow2 disk.raw "$name"
}

build_shell() {
  local packages="qemu-guest-agent kexec-tools makedumpfile busybox-static" kernel tools program module
  kernel=$(kernel_files)
  tools=$(unpacked $packages $(missing_libraries $packages))
  mkdir -p root/{bin,etc,modules} files/boot/grub esp/EFI/BOOT
  install "$sources/shell-init.sh" root/init
  install -D "$sources/shell-shutdown.sh" root/sbin/shutdown
  install "$sources/shell-freeze-hook.sh" root/etc/freeze-hook
  cp /etc/os-release root/etc
  for program in busybox kexec makedumpfile qemu-ga; do add_program "$tools" $program; done
  for module in virtio_pci virtio_blk virtio_net virtio_console pvpanic-mmio wdat_wdt; do add_module "$kernel" $module; done
  initramfs >files/boot/initrd.img
  cp "$kernel"/boot/vmlinuz-* files/boot/vmlinuz
  cp "$sources/shell.cfg" files/boot/grub/grub.cfg

  truncate -s 96M files.img
  mke2fs -q -t ext4 -b 4096 -E lazy_itable_init=0 -d files files.img
  grub_image x86_64-efi esp/EFI/BOOT/BOOTX64.EFI '(,gpt2)/boot/grub'
  fat esp.img 2 esp
  truncate -s 100M disk.raw
  printf '%s\n' 'label: gpt' 1MiB,2MiB,uefi 3MiB,96MiB,linux | sfdisk --quiet disk.raw
  place esp.img 1
  place files.img 3
  qemu-img convert -f raw -O qcow2 disk.raw "$name"
}

build_kernel() {
  cp "$(kernel_files)"/boot/vmlinuz-* "$name"
}

# Writes a library to $3 with empty functions, for those with the prefix $2 that the program $1 imports.
stub_library() {
  nm -Duj "$1" | grep "^$2_" >symbols || return 0
  sed 's/@.*//; s/.*/void &(void) {}/' symbols >stub.c
  awk -F@ '{ names[$2] = names[$2] $1 ";" } END { for (version in names) print version "{" names[version] "};" }' symbols >versions
  cc -shared -nostdlib -Wl,--version-script=versions -o "$3" stub.c
}

build_fio() {
  local kernel tools=$PWD/tools program module stub
  kernel=$(kernel_files)
  cp -a "$(unpacked fio busybox-static $(dependencies fio 'lib\(aio\|numa\)'))" "$tools"
  # The libraries of fio's other engines have 80 MB, which an emulated host would need minutes to load and migrate.
  for stub in glfs:gfapi.so.0 nbd:nbd.so.0 ibv:ibverbs.so.1 rdma:rdmacm.so.1 rados:rados.so.2 rbd:rbd.so.1 pmem:pmem.so.1 \
    pmemblk:pmemblk.so.1; do
    stub_library "$tools/usr/bin/fio" "${stub%:*}" "$tools/usr/lib/x86_64-linux-gnu/lib${stub#*:}"
  done
  mkdir -p root/{bin,modules}
  install "$sources/shell-init.sh" root/init
  install "$sources/fio-load.sh" root/bin/fio-load
  for program in busybox fio; do add_program "$tools" $program; done
  for module in virtio_pci virtio_blk; do add_module "$kernel" $module; done
  initramfs >"$name"
}

build_network() {
  local kernel module
  kernel=$(kernel_files)
  mkdir -p root/{bin,modules}
  install "$sources/shell-init.sh" root/init
  add_program "$(unpacked busybox-static)" busybox
  cc -static -s -o root/bin/udp-stream "$sources/udp-stream.c"
  for module in virtio_pci virtio_net; do add_module "$kernel" $module; done
  initramfs >"$name"
}

build_installer() {
  local package images steps=root/var/lib/dpkg/info
  package=$(apt-cache pkgnames debian-installer- | grep -- -netboot-amd64 | sort -V | tail -1)
  images=$(echo "$(unpacked "$package")"/usr/lib/debian-installer/images/*/amd64/gtk/debian-installer/amd64)
  mkdir cd root
  gzip -dc "$images/initrd.gz" | cpio -idm --quiet -D root --nonmatching 'dev/*'
  # Two thirds of it are drivers for other hardware, speech and translations.
  find root -name '*.ko*' -path '*/modules/*' ! -path '*/drivers/virtio/*' ! -name 'evdev.ko*' -delete
  rm -rf root/usr/share/locale/* root/usr/lib/*/espeak-ng-data
  sed -zi -E 's/\n[A-Za-z]+-[^ :]+\.UTF-8:[^\n]*(\n [^\n]*)*//g' $steps/*.templates
  # These steps precede the hostname, and take minutes in an emulated host.
  rm -f $steps/{localechooser,brltty-udeb,espeakup-udeb,console-setup-udeb,ethdetect}.postinst
  install "$sources/installer-hostname.sh" $steps/netcfg.postinst
  initramfs >cd/initrd.gz
  cp "$images/linux" cd
  bootable_iso installer.cfg INSTALLER
}

build_appliance() {
  install -D -m 644 "$sources/menu.cfg" files/grub/grub.cfg
  fat boot.img 3 files
  grub_image i386-pc core.img '(,msdos1)/grub'
  cat "$(grub_files)/usr/lib/grub/i386-pc/boot.img" core.img >disk.raw
  truncate -s 4M disk.raw
  # boot.img has code for floppy disks in place of the partition table.
  dd if=/dev/zero of=disk.raw bs=1 seek=446 count=64 conv=notrunc status=none
  echo '1MiB,3MiB,1,*' | sfdisk --quiet --wipe never disk.raw
  place boot.img 1
  qemu-img convert -f raw -O vmdk -o subformat=streamOptimized disk.raw appliance-disk1.vmdk
  sed "s/@SIZE@/$(stat -c %s appliance-disk1.vmdk)/" "$sources/appliance.ovf" >appliance.ovf
  sha256sum appliance.ovf appliance-disk1.vmdk | sed -E 's/(\w+)  (.*)/SHA256(\2)= \1/' >appliance.mf
  tar --format=ustar -cf "$name" appliance.ovf appliance.mf appliance-disk1.vmdk
}

build_pxe() {
  local grub server folders library
  grub=$(grub_files)
  server=$(unpacked dnsmasq-base $(dependencies dnsmasq-base 'lib[^c]') $(dependencies libnetfilter-conntrack3 'lib[^c]'))
  mkdir -p root/{lib,tftp}
  cp "$server/usr/sbin/dnsmasq" root
  folders=$server/usr/lib/x86_64-linux-gnu:$server/lib/x86_64-linux-gnu
  for library in $(LD_LIBRARY_PATH=$folders ldd root/dnsmasq | grep -o '/[^ ]*'); do
    install "$library" root/lib
  done
  cp "$sources/pxe.cfg" grub.cfg
  tar -cf memdisk.tar grub.cfg
  "$grub/usr/bin/grub-mkimage" -d "$grub/usr/lib/grub/x86_64-efi" -O x86_64-efi -o root/tftp/grub.efi -m memdisk.tar \
    -p '(memdisk)/' echo memdisk normal tar
  initramfs >"$name"
}

mkdir -p "$cache/packages"
# Suites run side by side.
exec 9>"$cache/lock"
flock 9
trap 'rm -rf "$cache/work"' EXIT
digest=$(cat "$sources"/* | sha256sum)
for name in "$@"; do
  if ! declare -F "build_${name%.*}" >/dev/null; then
    echo "unknown guest \"$name\"; the head of $0 lists the guests" >&2
    exit 2
  fi
  if ! test -e "$cache/$name" || test "$(cat "$cache/.$name.sources")" != "$digest"; then
    rm -rf "$cache/work"
    mkdir "$cache/work"
    cd "$cache/work"
    "build_${name%.*}"
    mv "$name" "$cache"
    cd "$cache"
    echo "$digest" >"$cache/.$name.sources"
  fi
  echo "$cache/$name"
done
