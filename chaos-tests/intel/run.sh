#!/bin/bash
# Runs one test of Drover under kvm_intel, in hosts that Bochs emulates. It needs neither privileges nor /dev/kvm.
#
#   usage: run.sh migration | snapshot | tsc
#
# The programs are those that `cargo xtask test` has built. Each line of output begins with the real seconds since the start.
set -euo pipefail
shopt -s inherit_errexit
export PATH=$PATH:/usr/sbin:/sbin LC_ALL=C TZ=UTC
umask 022
sources=$(dirname "$(realpath "$0")")
target=$(realpath -m "${CARGO_TARGET_DIR:-$sources/../../target}")
packages=$target/intel/packages tools=$target/intel/packages/tools
source "$sources/../firmware/guests/modules.sh"
source "$sources/images.sh"
source "$sources/bochs.sh"

test_migration() {
  install -m 644 "$target/guest/probe" disk/images
  pack_disk
  run_host migrate.sh cpu=corei7_skylake_x linux=6.1 tsc_mhz=200 clock_s=0
}

# Both hosts boot from the same disk. The second has all CPU features of the first, in its hardware and in its KVM.
test_snapshot() {
  add_linux_guest
  pack_disk
  run_host take-snapshot.sh cpu=corei7_skylake_x linux=6.1 tsc_mhz=200 clock_s=0
  run_host restore-snapshot.sh cpu=sapphire_rapids linux=6.12 tsc_mhz=300 clock_s=3600
}

# Neither host can scale the TSC. The cluster knows both rates when the guest boots, and lets the guest's rate change.
test_tsc() {
  local second=(cpu=broadwell_ult linux=6.12 tsc_mhz=300)
  add_linux_guest
  pack_disk
  run_host register.sh "${second[@]}" clock_s=0
  run_host take-snapshot.sh cpu=corei7_haswell_4770 linux=6.1 tsc_mhz=200 clock_s=600
  run_host restore-snapshot.sh "${second[@]}" clock_s=3600
}

if test $# != 1 || ! declare -F "test_$1" >/dev/null; then
  echo "usage: $0 migration | snapshot | tsc" >&2
  exit 2
fi
work=$target/intel/$1
mkdir -p "$target/intel"
exec 9>"$work.lock"
flock 9
# A run that was killed has left its folder.
rm -rf "$work"
trap 'rm -rf "$work"' EXIT
mkdir "$work"
cd "$work"

say "unpacking Debian's packages, unless they are there"
setpriv --pdeathsig TERM "$sources/download.sh" "$packages"
say "building the hosts' disk"
fill_disk
"test_$1"
say passed
