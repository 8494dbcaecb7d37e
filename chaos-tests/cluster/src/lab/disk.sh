#!/bin/bash
# A machine's `lab-disk`. Disks are sparse files that outlast power cuts and reinstallations. /dev/NAME links to the loop device.
# nvme2n1 has sectors of 4096 bytes.
# usage: lab-disk add NAME SIZE | fail NAME | attach-all
set -eu
shopt -s nullglob
disks=/run/lab/disks

attach() {
  if [ "$1" = nvme2n1 ]; then sector=4096; else sector=512; fi
  device=$(losetup --find --show --partscan --sector-size $sector "$disks/$1")
  ln -sf "${device#/dev/}" "/dev/$1"
}

case $1 in
  add)
    truncate --size "$3" "$disks/$2"
    attach "$2"
    ;;
  fail)
    # Writes fail, also through open files, and the data is gone.
    device=$(realpath "/dev/$2")
    for partition in "$device"p*; do blockdev --setro "$partition"; done
    truncate --size 0 "$disks/$2"
    losetup --set-capacity "$device"
    ;;
  attach-all) for file in "$disks"/*; do attach "${file##*/}"; done ;;
  *) exit 2 ;;
esac
