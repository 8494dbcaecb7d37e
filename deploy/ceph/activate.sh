#!/bin/sh
# Written by `ctl ceph join`. Runs as root before each start of a Ceph daemon, and works without Drover.
# usage: drover-activate mon|mgr|osd ID
#
# After exit code 255 systemd tries again. Codes 1 to 254 leave the daemon stopped, so this script must not use `set -e`.
kind=$1 id=$2
conf=/etc/ceph/ceph.conf
record=/etc/ceph/drover/$kind.$id
stamp=/run/drover-ceph/$kind.$id

as() {
  user=$1
  shift
  timeout 5 setpriv --reuid "$user" --regid "$user" --clear-groups "$@"
}

# Adds the monitors that joined after this host. The agent knows them, and a false one would fail to authenticate.
learn_monitors() {
  known=$(as drover head -c 4096 /var/lib/drover/agent/ceph/ceph.conf 2> /dev/null)
  printf '%s\n' "$known" | grep -qxF "$(grep -m 1 '^fsid = ' $conf)" || return
  printf '%s\n' "$known" | grep -oE '\[v2:([0-9.]+|\[[0-9a-f:]+\]):3300\]' | head -n 5 | while read -r monitor; do
    grep -qF "$monitor" $conf && continue
    new=$conf.$kind.$id
    sed "/^mon_host = /s/\$/,$monitor/" $conf > "$new" && sync "$new" && mv "$new" $conf
  done
}

# Succeeds if standard input begins with the OSD's label.
has_label() {
  head -c 60 | grep -qaxF "$uuid"
}

# Prints a line that is equal for all paths to the partition with the sysfs folder $1.
# A USB disk has only one path, and cheap adapters give all disks the same WWID.
identify() {
  case $(realpath "$1") in
    */usb[0-9]*) wwid= ;;
    *) wwid=$(cd "${1%/*}" && cat wwid device/wwid loop/backing_file 2> /dev/null | tr -cd '[:graph:]') ;;
  esac
  echo "${wwid:-$1}:$(cat "$1/size")"
}

# Prints the file or the partitions of the OSD, each through its first readable path. Names of disks can change with each boot.
# blkid is not used: it reads every device, and omits a partition in which guests' data looks like a second signature.
find_devices() {
  file=/var/lib/ceph/drover/$uuid.img
  if [ -f "$file" ]; then echo "$file" && return; fi
  for start in $(grep -lsx 2048 /sys/block/*/*/start); do
    partition=/dev/$(basename "${start%/start}" | tr '!' /)
    case $partition in /dev/nbd* | /dev/rbd*) continue ;; esac
    # Ceph cannot open a partition of a disk that multipath holds.
    grep -qs ^mpath- "${start%/*/start}"/holders/*/dm/uuid && continue
    has_label 2> /dev/null < "$partition" && echo "$(identify "${start%/start}") $partition"
  done | sort -s -u -k 1,1 | cut -d ' ' -f 2 | paste -s -d ' '
}

# Prints a path of the OSD's disk if multipath holds it. Multipath deletes the partitions of its paths.
find_held_path() {
  for holder in $(grep -ls ^mpath- /sys/block/*/holders/*/dm/uuid); do
    disk=/dev/$(basename "${holder%/holders/*}")
    dd if="$disk" bs=4096 skip=256 count=1 2> /dev/null | has_label && echo "$disk" && return
  done
}

# Succeeds only if the monitors answer, and their map $1 lacks the string $2. On a busy host, `ceph` takes seconds to start.
is_missing() {
  map=$(timeout -s KILL 30 ceph --connect-timeout 5 --format json "$1" dump 2> /dev/null) || return
  case $map in
    *"\"$2\""*) false ;;
    *'"fsid"'*) true ;;
    *) false ;;
  esac
}

is_removed() {
  if [ "$kind" = osd ]; then is_missing osd "$uuid"; else is_missing mon "$id"; fi
}

no_disk() {
  if [ -n "$device" ]; then
    echo "osd.$id has several partitions with the UUID $uuid, and no WWID shows that they are one: $device; disconnect all but the current one"
  elif held=$(find_held_path) && [ -n "$held" ]; then
    echo "osd.$id cannot open its disk, because multipath has taken $held; \`ctl ceph join $held\` says how to release it"
  else
    echo "osd.$id finds no readable partition with the UUID $uuid"
  fi >&2
  exit 255
}

[ -f "$record" ] || exit 0
learn_monitors
if [ "$kind" = osd ]; then
  uuid=$(cat "$record")
  device=$(find_devices)
  # While the disk is away, the monitors are asked only once a minute.
  if [ ! -e "$device" ] && [ -n "$(find "$stamp" -mmin -1 2> /dev/null)" ]; then no_disk; fi
fi
# The first start of a boot does not ask, because all monitors may be starting.
if [ -e "$stamp" ] && is_removed; then
  echo "$kind.$id was removed from Ceph, and stays stopped" >&2
  # A removed monitor exits, but its manager does not notice the removal.
  if [ "$kind" = mon ] && [ -f "/etc/ceph/drover/mgr.$id" ]; then systemctl --no-block stop "ceph-mgr@$id"; fi
  exit 1
fi
mkdir -p "${stamp%/*}" && touch "$stamp"
if [ "$kind" = osd ]; then
  [ -e "$device" ] || no_disk
  case $device in /dev/*) chown ceph:ceph "$device" || exit 255 ;; esac
  link=/var/lib/ceph/osd/ceph-$id/block
  [ "$(readlink "$link")" = "$device" ] || as ceph ln -sfT "$device" "$link" || exit 255
fi
exit 0
