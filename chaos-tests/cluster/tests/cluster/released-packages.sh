# Packs a release's programs into the current folder, with the units, scripts and dependencies of its commit.
# Documents and completions are left out, and so are the dependencies on this machine's libraries.
# usage: released-packages.sh REPOSITORY COMMIT ARCHIVE
set -eu
repository=$1 commit=$2 archive=$3
umask 022
mkdir released
cd released
tar -xf "$archive"
git -C "$repository" archive --output "$PWD/source.tar" "$commit" Cargo.toml deploy/debian deploy/systemd
tar -xf source.tar
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)-1

# usage: put PACKAGE MODE FILE PATH
put() { install -D -m "$2" "$3" "drover-$1/$4"; }

# usage: daemon NAME UNIT…
daemon() {
  name=$1
  shift
  for unit in "$@"; do put "$name" 644 "deploy/systemd/$unit.service" "usr/lib/systemd/system/$unit.service"; done
  put "$name" 644 deploy/debian/sysusers.conf "usr/lib/sysusers.d/drover-$name.conf"
  for script in postinst prerm postrm; do
    sed "s/@DAEMON@/$name/g; s/@UNITS@/$*/g" "deploy/debian/$script" > script
    put "$name" 755 script "DEBIAN/$script"
  done
}

put ctl 755 bin/ctl usr/bin/ctl
put ctl 644 bin/probe usr/share/drover/probe

daemon controller drover-controller
put controller 755 bin/drover-controller usr/lib/drover/drover-controller
put controller 755 deploy/debian/controller.sh usr/bin/drover-controller
for library in $(ldd bin/drover-controller | grep -o '/[^ ]*/librocksdb[^ ]*'); do
  put controller 755 "$library" "usr/lib/drover/${library##*/}"
done

daemon agent drover-agent drover-leave
put agent 755 bin/drover-agent usr/bin/drover-agent
put agent 755 bin/drover-vmm usr/bin/drover-vmm
put agent 644 deploy/debian/userfaultfd.rules usr/lib/udev/rules.d/60-drover-userfaultfd.rules
put agent 644 deploy/debian/tmpfiles.conf usr/lib/tmpfiles.d/drover-agent.conf
[ ! -e deploy/debian/hardware.conf ] || put agent 644 deploy/debian/hardware.conf usr/lib/tmpfiles.d/drover-hardware.conf
put agent 644 deploy/debian/devices.link usr/lib/systemd/network/60-drover.link

put backup 755 bin/drover-backup usr/bin/drover-backup
mkdir -p drover-backup/var/lib/drover/backups

for package in drover-*; do
  mkdir -p "$package/DEBIAN"
  {
    printf 'Package: %s\nVersion: %s\nArchitecture: amd64\nMaintainer: Drover project\n' "$package" "$version"
    sed 's/@LIBRARIES@/libc6/' "deploy/debian/$package.control"
  } > "$package/DEBIAN/control"
  dpkg-deb -Znone --root-owner-group --build "$package" ..
done
cd ..
rm -r released
