# The steps of `ctl ceph join` that write below /var/lib/ceph. They run as the user ceph, who could redirect root's writes there.
# Each step can be repeated after an interruption. Keys arrive on standard input.
# usage: folders.sh FUNCTION ARGUMENT...
set -eu
umask 077
data=/var/lib/ceph

flush() {
  find "$1" ! -type l -exec sync "${1%/*}" {} +
}

# NAME [FSID ADDRESS]. With the last two, this creates a new Ceph. The folder appears only when it is complete.
create_monitor() {
  work=$data/mon/drover-unfinished
  rm -rf $work
  mkdir -p $work/store
  trap 'rm -rf $work' EXIT
  cat > $work/keyring
  if [ $# = 3 ]; then
    monmaptool --create --fsid "$2" --addv "$1" "$3" $work/map
  else
    ceph --keyring $work/keyring --connect-timeout 30 mon getmap -o $work/map
  fi
  ceph-mon --id "$1" --mkfs --mon-data $work/store --monmap $work/map --keyring $work/keyring --log-file=
  flush $work/store
  mv -T --backup=numbered $work/store "$data/mon/ceph-$1"
  sync $data/mon
}

# NAME
set_monitor_aside() {
  mv -T --backup=numbered "$data/mon/ceph-$1" "$data/mon/removed-$1"
  sync $data/mon
}

# NAME
create_manager() {
  folder=$data/mgr/ceph-$1
  mkdir -p "$folder"
  cat > "$folder/keyring"
  flush "$folder"
}

# PATH BYTES
create_file() {
  mkdir -p "${1%/*}"
  : > "$1"
  fallocate --length "$2" "$1"
  flush "${1%/*}"
}

# PATH
delete_file() {
  rm -f "$1"
}

# Ceph reuses numbers, so the folder may be that of a removed OSD. This fails if it has more than links and small files.
renew_osd_folder() {
  if mountpoint -q "$folder" || [ -n "$(find "$folder" -mindepth 1 \( -type d -o -size +64k \) -print -quit 2> /dev/null)" ]; then
    echo "$folder has the data of another OSD; move it away" >&2
    exit 1
  fi
  rm -rf "$folder"
  mkdir -p "$folder"
}

# NUMBER UUID DEVICE. Overwrites the device without any check.
format_osd() {
  folder=$data/osd/ceph-$1
  key=$(cat)
  renew_osd_folder
  printf '[osd.%s]\nkey = %s\n' "$1" "$key" > "$folder/keyring"
  ln -s "$3" "$folder/block"
  printf %s "$key" | ceph-osd --id "$1" --mkfs --osd-uuid "$2" --osd-objectstore bluestore --keyfile - --no-mon-config
  flush "$folder"
}

# NUMBER UUID DEVICE. Rebuilds a missing folder from the device's label.
adopt_osd() {
  folder=$data/osd/ceph-$1
  if [ -s "$folder/ready" ] && [ -s "$folder/keyring" ] && grep -qsxF "$2" "$folder/fsid"; then return; fi
  renew_osd_folder
  ln -s "$3" "$folder/block"
  ceph-bluestore-tool prime-osd-dir --dev "$3" --path "$folder" --no-mon-config
  flush "$folder"
}

"$@"
