#!/bin/bash
# Unpacks Debian's packages for the Intel hosts into the folder $1, unless it has them. It installs nothing and needs no
# privileges. The packages come from this machine's mirror, but do not depend on its release.
#
#   tools       Bochs 3.0 from Debian 13 with all its libraries, a boot loader and busybox. Debian 12's Bochs logs dirty
#               pages wrongly
#   linux-6.1   the cloud kernel of Debian 12
#   linux-6.12  the cloud kernel of Debian 13
set -euo pipefail
shopt -s inherit_errexit
export LC_ALL=C
folder=$1 work=$1.new

# Makes apt use new package lists of the release $1, as on a machine where nothing is installed.
use_release() {
  local state=$work/apt/$1
  mkdir -p "$state"/{lists,archives}/partial
  echo "deb [target=Packages signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $1 main" >"$state/sources.list"
  # This file is read after the system's. It keeps proxies, and drops the hooks that update the system's caches.
  cat >"$state/apt.conf" <<END
Dir::State "$state";
Dir::State::status "/dev/null";
Dir::Cache "$state";
Dir::Cache::pkgcache "pkgcache.bin";
Dir::Etc::SourceList "$state/sources.list";
Dir::Etc::SourceParts "/dev/null";
Dir::Etc::Preferences "/dev/null";
Dir::Etc::PreferencesParts "/dev/null";
APT::Default-Release "";
APT::Sandbox::User "root";
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
END
  apt_options=(-c "$state/apt.conf")
  apt-get "${apt_options[@]}" -qq --error-on=any update
}

# Prints the packages that installing the given ones would add.
closure() {
  apt-get "${apt_options[@]}" -s --no-install-recommends install "$@" | sed -n 's/^Inst \([^ ]*\).*/\1/p'
}

# Unpacks the packages after $1 into the folder $1.
unpack() {
  local archive
  apt-get "${apt_options[@]}" -qq download "${@:2}"
  for archive in *.deb; do dpkg-deb -x "$archive" "$1"; done
  rm ./*.deb
}

unpack_kernel() {
  unpack "$1" "$(apt-cache "${apt_options[@]}" depends linux-image-cloud-amd64 | grep -om1 'linux-image-[0-9].*')"
}

# Tests run side by side.
exec 9>"$folder.lock"
flock 9
digest=$(sha256sum <"$0")
if test "$(cat "$folder/digest" 2>/dev/null)" = "$digest"; then exit; fi

mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
: "${mirror:?apt knows no Debian mirror; run apt-get update}"
trap 'rm -rf "$work"' EXIT
rm -rf "$folder" "$work"
mkdir "$work"
cd "$work"

use_release bookworm
unpack_kernel linux-6.1

use_release trixie
unpack_kernel linux-6.12
mapfile -t libraries < <(closure bochs bochs-term | grep -E '^(lib|zlib)')
unpack tools bochs bochs-term bochsbios vgabios isolinux syslinux-common busybox-static "${libraries[@]}"

rm -r apt
echo "$digest" >digest
mv "$work" "$folder"
