#!/bin/sh
# The update program for Debian and Ubuntu. drover-update@.service runs it as root, one action at a time, unless
# /etc/drover/update exists. The interface is in /usr/share/doc/drover/configuration.md.
#
# usage: update-apt check [--no-refresh] | download [--with-drover] | install [--with-drover] | reboot
#
# All actions share private package lists, downloads and pins. So only an installation needs a lock of the system, and a
# script that is killed leaves nothing behind that affects the administrator's apt.
set -eu
action=${1:-} option=${2:-}
dir=${DROVER_UPDATE_DIR:-/var/lib/drover-update}/apt
root=${DPKG_ROOT:-}
lock_seconds=600
backups_kept=10

export LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive UCF_FORCE_CONFFOLD=1
export APT_LISTCHANGES_FRONTEND=none APT_LISTBUGS_FRONTEND=none NEEDRESTART_SUSPEND=1 NEEDRESTART_MODE=l

fail() {
  echo "$1" >&2
  exit 1
}

prepare() {
  command -v apt-get > /dev/null || fail "this machine has no apt; install an update program as /etc/drover/update"
  mkdir -p "$dir/lists/partial" "$dir/cache/archives/partial"
  # The hooks of a refresh would tell other programs that the system's lists are fresh.
  cat > "$dir/apt.conf" << END
Dir::State::Lists "$dir/lists";
Dir::Cache "$dir/cache";
Dir::Cache::Archives "$dir/cache/archives";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
APT::Update::Error-Mode "any";
APT::Get::AutomaticRemove "false";
DPkg::Lock::Timeout "$lock_seconds";
DPkg::Use-Pty "false";
DPkg::Options { "--force-confdef"; "--force-confold"; };
END
  # The first pin that matches a version counts, so this one precedes the administrator's.
  preferences=
  eval "$(apt-config shell preferences Dir::Etc::Preferences/f)"
  {
    printf 'Package: drover-*\nPin: version *\nPin-Priority: -1\n\n'
    if [ -f "$preferences" ]; then cat "$preferences"; fi
  } > "$dir/without-drover.pref"
}

apt_get() { apt-get -c "$dir/apt.conf" --quiet "$@"; }

refresh() {
  # Nobody can confirm a change of a repository's description for these lists. check_release guards the release instead.
  apt_get -o Debug::NoLocking=true --quiet --allow-releaseinfo-change update
  touch "$dir/refreshed"
}

need_lists() { [ -e "$dir/refreshed" ] || refresh; }

# usage: upgrade --with-drover|'' OPTION...
upgrade() {
  scope=$1
  shift
  [ "$scope" = --with-drover ] || set -- -o "Dir::Etc::Preferences=$dir/without-drover.pref" "$@"
  apt_get --yes --with-new-pkgs --fix-broken --no-remove "$@" upgrade
}

# Sets $plan to the names of the packages that an installation would unpack or configure.
make_plan() {
  simulation=$(upgrade "$1" --simulate) || fail "apt cannot plan the update; see: apt-get --simulate upgrade"
  check_release
  plan=$(printf '%s\n' "$simulation" | awk '$1 == "Inst" || $1 == "Conf" { print $2 }' | sort -u)
}

# The leading number in the version of base-files changes only with the release, as from 12.4+deb12u5 to 13.8.
check_release() {
  change=$(printf '%s\n' "$simulation" | sed -n 's/^Inst base-files \[\([0-9.]*\)[^]]*\] (\([0-9.]*\).*/\1 \2/p')
  [ "${change% *}" = "${change#* }" ] ||
    fail "apt's sources offer another release of the distribution; upgrade to it by hand, or name the installed release in the sources"
}

count() { printf '%s' "$plan" | grep -c "$@" || true; }

# The flavour of the kernel release $1, such as cloud-amd64 for 6.1.0-18-cloud-amd64.
flavour() { echo "$1" | sed -E 's/^([0-9][^-]*(-|$))+//'; }

needs_reboot() {
  [ ! -e "$root/run/reboot-required" ] || return 0
  running=$(uname -r)
  newest=$(for image in "$root"/boot/vmlinuz-[0-9]*; do
    release=${image##*/vmlinuz-}
    if [ -e "$image" ] && [ "$(flavour "$release")" = "$(flavour "$running")" ]; then echo "$release"; fi
  done | sort -V | tail -n 1)
  [ "${newest:-$running}" != "$running" ]
}

back_up_cluster() {
  folder=$root/var/backups/drover
  install -d -m 700 "$folder"
  ctl --context "${DROVER_CONTEXT:-/etc/drover/context.json}" cluster backup \
    "$folder/before-upgrade-$(date -u +%Y%m%dT%H%M%S.%3NZ).backup" ||
    fail "nothing was installed, because the cluster's backup failed"
  printf '%s\n' "$folder"/before-upgrade-*.backup | head -n "-$backups_kept" | xargs -r -d '\n' rm -f --
}

# Finishes an interrupted run of dpkg, which apt refuses to do. dpkg does not wait for its lock by itself. Other errors are
# left to apt: the update may repair the package.
finish_dpkg() {
  deadline=$(($(date +%s) + lock_seconds))
  until output=$(dpkg --force-confdef --force-confold --configure --pending 2>&1); do
    case "$output" in "dpkg: error: "*"locked by"*) ;; *) break ;; esac
    [ "$(date +%s)" -lt "$deadline" ] || fail "$output"
    sleep 0.5
  done
  [ -z "$output" ] || printf '%s\n' "$output"
}

case "$action $option" in
"check " | "check --no-refresh")
  if needs_reboot; then echo reboot_needed=yes; else echo reboot_needed=no; fi
  prepare
  if [ -z "$option" ]; then refresh; else need_lists; fi
  make_plan --with-drover
  own=$(count '^drover-')
  [ "$own" = 0 ] || make_plan ''
  echo "packages=$(count -v '^drover-')"
  echo "drover_packages=$own"
  ;;
"download " | "download --with-drover")
  prepare
  refresh
  make_plan "$option"
  apt_get -o Debug::NoLocking=true --quiet autoclean
  upgrade "$option" -o Debug::NoLocking=true --download-only
  ;;
"install " | "install --with-drover")
  prepare
  need_lists
  if [ -n "$option" ] && systemctl --quiet is-active drover-controller; then back_up_cluster; fi
  finish_dpkg
  make_plan "$option"
  upgrade "$option"
  rm -f "$dir"/cache/archives/*.deb
  ;;
"reboot ") exec systemctl reboot ;;
*) fail "usage: $0 check [--no-refresh] | download [--with-drover] | install [--with-drover] | reboot" ;;
esac
