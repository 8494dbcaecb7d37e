#!/bin/bash
# A machine's `losetup`. Loop devices have no namespace, so this runs the real program and gives the machine only those that it attaches.
set -eu
real=/run/lab/losetup
case " $* " in
  *" --find "* | *" -f "* | *" -fP "* | *" -Pf "*) ;;
  *" --detach "* | *" -d "*)
    "$real" "$@"
    exec systemctl stop "lab-device@$(basename "$(realpath "${!#}")")"
    ;;
  *) exec "$real" "$@" ;;
esac
[ $# -gt 1 ] || exec "$real" "$@"
# Any device may be the next free one, so this one command gets all nodes.
device=$(unshare --mount sh -ec 'mount -t devtmpfs devtmpfs /dev; exec "$@"' - "$real" --show "$@")
name=${device#/dev/}
IFS=: read -r major minor < "/sys/devices/virtual/block/$name/dev"
[ -b "$device" ] || mknod -m 660 "$device" b "$major" "$minor"
# Detaching an open device takes effect at its last close: here, when the machine ends in any way.
exec 3< "$device"
"$real" --detach "$device"
# Some kernels cannot read partition tables. This fails if there is none.
partx --update "$device" 2> /dev/null || true
systemctl start "lab-device@$name"
if [[ " $* " = *" --show "* ]]; then echo "$device"; fi
