# Makes the root folder of a Debian release, with these packages and all that a machine of the lab needs. Prints its path.
# usage: unshare --mount sh root.sh CACHE RELEASE PACKAGE…
set -eu
cache=$1 release=$2
shift 2
tools="ca-certificates curl dpkg-dev iproute2 openssh-client procps python3 systemd systemd-sysv udev"
# The controller's package has its own RocksDB, which needs the last two.
for_drover="librbd1 nftables qemu-utils restic xz-utils zstd libgflags2.2 libsnappy1v5"
mkdir -p "$cache"
exec 9> "$cache/$release.lock"
flock 9
root=$cache/$release-$(echo "$@" | cat - "$0" | sha256sum | cut -c -16)
if [ ! -d "$root" ]; then
  # A killed run leaves only files here: its mounts have ended with its namespace.
  build=$cache/$release.new
  rm -rf "$build"
  # A running lab may still use a recent one.
  find "$cache" -maxdepth 1 -name "$release-*" -mmin +60 -exec rm -rf {} +
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | grep -m 1 ^http)
  mmdebstrap --mode=root --variant=minbase --dpkgopt=force-unsafe-io --include="$tools $for_drover $*" \
    "$release" "$build" "$mirror" >&2
  mv "$build" "$root"
fi
touch "$root"
echo "$root"
