#!/bin/sh
# The only program of the Linux guest. Like the probe, it reports each second and answers `ping WORD`.
mount -t proc proc /proc
mount -t devtmpfs dev /dev
stty -echo
head -c 65536 /dev/urandom >/file

report() {
  read -r boot </proc/sys/kernel/random/boot_id
  file=$(md5sum </file)
  read -r uptime _ </proc/uptime
  echo "guest tick=$1 uptime_cs=${uptime%.*}${uptime#*.} boot=$boot file=${file%% *}"
}

tick=0
while sleep 1; do report $((tick += 1)); done &
while read -r _ word; do echo "guest pong $word"; done
