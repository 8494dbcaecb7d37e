# Makes the package mirror /mnt/shared/mirror. It offers version 2 of lab-kernel, which needs a reboot, and empty versions 99
# of Drover's packages. Version 2 cannot be configured on a machine that has the file /etc/lab-broken.
set -eu
umask 022
mirror=/mnt/shared/mirror
mkdir "$mirror"

# usage: build NAME VERSION POSTINST
build() {
  tree=/tmp/$1_$2
  mkdir -p "$tree/DEBIAN"
  printf 'Package: %s\nVersion: %s\nArchitecture: all\nMaintainer: test\nDescription: test\n' "$1" "$2" > "$tree/DEBIAN/control"
  printf '#!/bin/sh\n%s\n' "$3" > "$tree/DEBIAN/postinst"
  chmod 755 "$tree/DEBIAN/postinst"
  dpkg-deb -Znone --build "$tree" "$mirror" > /dev/null
}

build lab-kernel 1 ''
build lab-kernel 2 'if [ -e /etc/lab-broken ]; then echo "cannot write the initramfs" >&2; exit 1; fi
touch /run/reboot-required'
for package in ctl controller agent backup; do build "drover-$package" 99 ''; done

cd "$mirror"
dpkg-scanpackages --multiversion . > Packages
printf 'Date: %s\nSHA256:\n %s %s Packages\n' "$(date -uR)" "$(sha256sum < Packages | cut -d' ' -f1)" "$(wc -c < Packages)" > Release
echo "deb [trusted=yes] copy:$mirror ./" > sources.list
