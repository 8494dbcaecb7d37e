# Builds the disk and the boot CD of a host in the current folder. Part of run.sh.

# Creates a root file system in the folder $1, with busybox and with inside/$2 as its first program.
add_busybox() {
  local applet
  mkdir -p "$1"/{bin,dev,proc,sys,mnt}
  cp "$tools/usr/bin/busybox" "$1/bin"
  for applet in $("$1/bin/busybox" --list | grep -vx busybox); do ln -s busybox "$1/bin/$applet"; done
  install "$sources/inside/$2" "$1/init"
}

# Packs the folder `root` as the initramfs $1, and removes it. Decompression would be slow in Bochs.
pack_initramfs() {
  (cd root && find . | cpio -o -H newc -R 0:0 --quiet) >"$1"
  rm -r root
}

# Creates the folder `disk` with the programs, their libraries, the tests, and a cluster's certificates and pool.
fill_disk() {
  local ctl=$target/chaos-bin/ctl library party
  add_busybox disk host-init.sh
  mkdir -p disk/{etc,images,root,run,tmp,cluster/pool}
  cp -r "$sources/inside" disk/tests
  install "$target"/chaos-bin/{ctl,drover-agent,drover-controller,drover-vmm} disk/bin
  for library in $(ldd disk/bin/{ctl,drover-*} | grep -o '\s/[^ ]*' | sort -u); do install -D "$library" "disk$library"; done
  printf '%s\n' root:x:0:0::/root:/bin/sh drover-vmm:x:900:900::/:/bin/false >disk/etc/passwd
  echo root:x:0: >disk/etc/group
  (
    cd disk/cluster
    "$ctl" pool init pool --name default --cluster intel
    "$ctl" ca create ca --cluster intel
    for party in controller:c1 host:host1 host:host2 user:admin; do
      "$ctl" ca issue ca --role "${party%:*}" --name "${party#*:}" --out "tls/${party#*:}"
    done
  ) >/dev/null
}

# Adds the images `vmlinux` and `initrd`: Debian 12's kernel without its decompressor, and inside/guest-init.sh.
add_linux_guest() {
  local image setup_sectors offset length
  image=$(echo "$packages"/linux-6.1/boot/vmlinuz-*)
  # The fields are in Linux's Documentation/arch/x86/boot.rst. The payload's last four bytes are its unpacked size.
  setup_sectors=$(od -An -tu1 -j $((0x1f1)) -N1 "$image")
  read -r offset length < <(od -An -tu4 -j $((0x248)) -N8 "$image")
  dd if="$image" iflag=skip_bytes,count_bytes skip=$(((setup_sectors + 1) * 512 + offset)) count=$((length - 4)) \
    bs=1M status=none | lz4 -dc >disk/images/vmlinux
  add_busybox root guest-init.sh
  pack_initramfs disk/images/initrd
}

# Replaces the folder `disk` by `disk.raw`. Bochs derives the geometry from the size, a multiple of 16 * 63 sectors.
pack_disk() {
  mke2fs -q -t ext4 -O ^has_journal,^metadata_csum -d disk disk.raw 1008M >/dev/null
  rm -r disk
}

# Creates `cd.iso`, which boots Linux $1 with the command line $2.
build_cd() {
  local kernel=$packages/linux-$1 module
  add_busybox root initramfs-init.sh
  mkdir cd root/modules
  for module in ata_piix sd_mod crc32c_generic ext4 kvm_intel; do add_module "$kernel" $module; done
  # This also drops the signatures. Checking both takes a minute in Bochs.
  for module in root/modules/*.ko; do objcopy -R .BTF "$module"; done
  pack_initramfs cd/initrd
  cp "$kernel"/boot/vmlinuz-* cd/linux
  cp "$tools"/usr/lib/{ISOLINUX/isolinux.bin,syslinux/modules/bios/ldlinux.c32} cd
  echo "default linux initrd=initrd $2" >cd/isolinux.cfg
  xorrisofs -quiet -o cd.iso -b isolinux.bin -no-emul-boot -boot-load-size 4 -boot-info-table cd
  rm -r cd
}
