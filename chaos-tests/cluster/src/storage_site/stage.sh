# Gives a lab's folder Drover's packages, and the programs in FOLDER/installed/target/release.
# usage: stage.sh FOLDER CACHE XTASK
#
# The programs are large, so all machines share one copy, and they are taken out of the packages.
# So the packages are made again only when their version, scripts or units change. No test reads their documents.
set -eu
folder=$1 cache=$2 xtask=$3
here=$(realpath "$(dirname "$0")")
built=$folder/installed/target/release
programs="bin/ctl bin/drover-agent bin/drover-backup bin/drover-vmm lib/drover/drover-controller share/drover/probe"
umask 022

for file in $programs; do
  mkdir -p "$folder/programs/usr/${file%/*}"
  ln "$built/${file##*/}" "$folder/programs/usr/$file"
done
cp "$here/prepare.sh" "$here/ssh.sh" "$here/without-kvm.sh" "$folder/installed/"

mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
cd "$here/../../../.."
key=$(cat Cargo.toml deploy/debian/* deploy/systemd/* deploy/update/* xtask/src/dist.rs xtask/src/dist/* /var/lib/dpkg/status | sha256sum | cut -c -16)
packages=$cache/packages-$key
if [ ! -d "$packages" ]; then
  rm -rf "$cache"/packages-*
  DPKG_DEB_COMPRESSOR_TYPE=none "$xtask" dist --binaries "$built" --out "$packages.new"
  for package in "$packages.new"/*.deb; do
    dpkg-deb --raw-extract "$package" "$package.files"
    for file in $programs; do rm -f "$package.files/usr/$file"; done
    dpkg-deb -Znone --build "$package.files" "$package"
    rm -r "$package.files"
  done
  mv "$packages.new" "$packages"
fi
ln "$packages"/*.deb "$folder/installed/" 2> /dev/null || cp "$packages"/*.deb "$folder/installed/"
