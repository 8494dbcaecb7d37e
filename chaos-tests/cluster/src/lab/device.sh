#!/bin/bash
# Holds a loop device open, and shows it and its partitions in a machine's /dev and /sys, as the kernel would.
# usage: device.sh loopN
set -u
shopt -s nullglob
disk=$1
sys=/sys/devices/virtual/block/$disk
exec 3< "/dev/$disk" 4<> <(:)
trap 'rm -f /{dev,sys/block,sys/class/block}/"$disk"{,p*}' EXIT
ln -sfn "..${sys#/sys}" "/sys/block/$disk"
ln -sfn "../..${sys#/sys}" "/sys/class/block/$disk"
declare -A numbers

update_partitions() {
  for name in "${!numbers[@]}"; do
    if ! read -r number < "$sys/$name/dev" || [ "$number" != "${numbers[$name]}" ]; then
      rm -f "/dev/$name" "/sys/class/block/$name"
      unset "numbers[$name]"
    fi
  done 2> /dev/null
  for partition in "$sys/$disk"p*; do
    name=${partition##*/}
    if [ ! -v "numbers[$name]" ] && read -r number < "$partition/dev"; then
      ln -sfn "../..${partition#/sys}" "/sys/class/block/$name"
      mknod -m 660 "/dev/$name" b "${number%:*}" "${number#*:}"
      numbers[$name]=$number
    fi
  done
}

update_partitions
systemd-notify --ready
while true; do
  # Sleeps without starting a process.
  read -rt 0.1 -u 4
  update_partitions
done
