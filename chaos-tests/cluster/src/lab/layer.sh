# Installs Debian packages into a layer over this machine's root folder, which stays unchanged. Prints the layer's path.
# usage: unshare --mount sh layer.sh CACHE PACKAGE…
set -eu
cache=$1
shift
mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
# The layer hides these files with its own, so it is rebuilt when they change.
key=$(echo "$@" | cat - "$0" /var/lib/dpkg/status /etc/passwd /etc/group | sha256sum | cut -c -16)
layer=$cache/layer-$key
if [ ! -d "$layer" ]; then
  build=$cache/build
  root=$build/root
  rm -rf "$build"
  # A running lab may still use a recent one.
  find "$cache" -maxdepth 1 -name 'layer-*' -mmin +60 -exec rm -rf {} +
  mkdir -p "$build/changes" "$build/work" "$root"
  mount -t overlay overlay -o "volatile,lowerdir=/,upperdir=$build/changes,workdir=$build/work" "$root"
  for place in dev run tmp var/cache/apt; do mount -t tmpfs tmpfs "$root/$place"; done
  cp -a /dev/null /dev/zero /dev/random /dev/urandom /dev/fd "$root/dev/"
  mount -t proc -o ro proc "$root/proc"
  cp --remove-destination /etc/resolv.conf /etc/hosts "$root/etc/"
  printf '#!/bin/sh\nexit 101\n' > "$root/usr/sbin/policy-rc.d"
  chmod +x "$root/usr/sbin/policy-rc.d"
  rm -f "$root/var/lib/man-db/auto-update"
  DEBIAN_FRONTEND=noninteractive chroot "$root" apt-get -qy install --no-install-recommends --no-remove "$@" >&2
  umount -R "$root"
  rm "$build/changes/etc/resolv.conf" "$build/changes/etc/hosts"
  mv "$build/changes" "$layer"
  rm -rf "$build"
fi
touch "$layer"
echo "$layer"
