# Machines of their own on one bridge, each with this machine's programs and an init system of its own. They end with this shell.
# usage: lab.sh FOLDER GROUP NAME=ADDRESS…    FOLDER/installed has what is to be installed, FOLDER/shared is a folder that all machines have.
# GROUP is the control group below which they have theirs. FOLDER/layer, if it exists, links to a result of layer.sh;
# the machines' root folders then also have the content of FOLDER/programs. FOLDER/machines/NAME/system, if it exists, links to
# a result of root.sh, which that machine has instead of the layer and this machine's root folder.
# A line NAME=ADDRESS in the pipe FOLDER/boot boots a new machine, or one that is off; FOLDER/machines/NAME/init is then written anew.
set -eu
folder=$1 group=$2
shift 2
here=$(dirname "$0")
ip link set lo up
ip link add lan type bridge
ip address add 10.0.0.100/24 dev lan
ip link set lan up

boot() {
  machine=$1
  name=${machine%=*}
  if [ -d "$group/$name" ]; then
    while grep -q 'populated 1' "$group/$name/cgroup.events"; do sleep 0.02; done
    find "$group/$name" -depth -type d -delete
    # The kernel removes the old link in its own time.
    ip link delete "$name" 2> /dev/null || true
  fi
  mkdir -p "$group/$name" "$folder/machines/$name"
  (
    echo 0 > "$group/$name/cgroup.procs"
    exec setpriv --pdeathsig KILL unshare --mount --pid --uts --ipc --cgroup --net --fork --kill-child=KILL \
      sh "$here/machine.sh" "$folder" "$name" "${machine#*=}"
  ) > "$folder/machines/$name/log" 2>&1 3<&- &
  init=
  while [ -z "$init" ]; do
    kill -0 $! || exit 1
    init=$(pgrep -P $! || true)
  done
  # The same at each boot, since peers have cached it.
  mac=$(printf '02:00:00:00:00:%02x' "${machine##*.}")
  ip link add "$name" type veth peer name eth0 address "$mac" netns "$init"
  ip link set "$name" master lan up
  echo "$init" > "$folder/machines/$name/init"
}

mkfifo "$folder/boot"
exec 3<> "$folder/boot"
for machine in "$@"; do boot "$machine"; done
echo ready
while read -r machine <&3; do boot "$machine"; done
