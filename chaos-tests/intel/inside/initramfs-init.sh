#!/bin/sh
# The host's first program: loads the modules of its kernel, and continues on the disk.
set -e
mount -t devtmpfs dev /dev
while read -r module; do
  case $module in
  # Bochs 3.0 rejects KVM's descriptor for posted interrupts.
  kvm_intel.ko) insmod "/modules/$module" enable_apicv=0 ;;
  *) insmod "/modules/$module" ;;
  esac
done </modules/order
until test -b /dev/sda; do usleep 20000; done
mount -t ext4 /dev/sda /mnt
exec switch_root /mnt /init
