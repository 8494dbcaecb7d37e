# Makes the current folder a machine for the update script: a root folder for apt and dpkg, a repository, and stand-ins for the
# programs that would affect the real machine. Each step of a test reads this file first.
set -eu
here=$PWD
export APT_CONFIG="$here/apt.conf" DPKG_ROOT="$here/root" DROVER_UPDATE_DIR="$here/state" PATH="$here/bin:$PATH:/usr/sbin:/sbin"

# usage: stand_in NAME SCRIPT
stand_in() {
  printf '#!/bin/sh\n%s\n' "$2" > "bin/$1"
  chmod +x "bin/$1"
}

if [ ! -e apt.conf ]; then
  mkdir -p root/etc/apt/apt.conf.d root/etc/apt/preferences.d root/var/lib/dpkg/updates root/var/lib/apt root/var/log/apt \
    root/boot root/run repository
  : > root/var/lib/dpkg/status
  echo "deb [trusted=yes] copy:$here/repository ./" > root/etc/apt/sources.list
  dpkg="$(command -v dpkg) --root=$here/root --log=/dev/null --force-script-chrootless --force-not-root --force-unsafe-io"
  mkdir bin
  # The machine's own dpkg.cfg must not decide about configuration files.
  stand_in dpkg "exec $dpkg --refuse-confold --refuse-confdef \"\$@\""
  stand_in systemctl "[ \"\$*\" = '--quiet is-active drover-controller' ] && [ -e $here/is-controller ]"
  stand_in ctl "[ ! -e $here/no-leader ] && echo state > \"\$5\""
  stand_in uname 'echo 6.1.0-9-amd64'
  cat > apt.conf << END
Dir "$here/root/";
Dir::State::status "$here/root/var/lib/dpkg/status";
Dir::Bin::dpkg "$here/bin/dpkg";
APT::Sandbox::User "$(id -un)";
APT::Architecture "amd64";
APT::Architectures { "amd64"; };
Acquire::Retries "0";
END
  hash -r
  eval "$(apt-config shell sources Dir::Etc::SourceList/f)"
  [ "$sources" = "$here/root/etc/apt/sources.list" ] && [ "$(command -v dpkg)" = "$here/bin/dpkg" ] || exit 1
fi

# Builds a package with a configuration file. usage: build NAME VERSION [FIELD [POSTINST]]
build() {
  tree=trees/$1_$2
  mkdir -p -m 755 "$tree/DEBIAN" "$tree/etc"
  printf 'Package: %s\nVersion: %s\nArchitecture: all\nMaintainer: test\nDescription: test\n%b' "$1" "$2" "${3:+$3\n}" > "$tree/DEBIAN/control"
  echo "$2" > "$tree/etc/$1.conf"
  echo "/etc/$1.conf" > "$tree/DEBIAN/conffiles"
  printf '#!/bin/sh\n%s\n' "${4:-}" > "$tree/DEBIAN/postinst"
  chmod 755 "$tree/DEBIAN/postinst"
  dpkg-deb -Znone --root-owner-group --build "$tree" "repository/$1_$2.deb" > /dev/null
}

# Installs version 1 of each package.
have() {
  for name in "$@"; do build "$name" 1; done
  dpkg --install repository/*_1.deb > /dev/null
}

# Adds a package to the repository. It takes the arguments of build.
offer() {
  build "$@"
  file=repository/$1_$2.deb
  cat "$tree/DEBIAN/control" >> repository/Packages
  printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' "${file##*/}" "$(wc -c < "$file")" "$(sha256sum "$file" | cut -d' ' -f1)" \
    >> repository/Packages
  printf 'Date: %s\nSHA256:\n %s %s Packages\n' "$(LC_ALL=C date -uR)" "$(sha256sum repository/Packages | cut -d' ' -f1)" \
    "$(wc -c < repository/Packages)" > repository/Release
}

update() { "$UPDATE_PROGRAM" "$@"; }

installed() { dpkg-query --admindir=root/var/lib/dpkg --show --showformat '${Package}=${Version} '; }
