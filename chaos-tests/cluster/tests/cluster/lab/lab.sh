# Machines of their own on one bridge, each with this machine's programs and an init system of its own. They end with this shell.
# usage: lab.sh FOLDER GROUP NAME=ADDRESS…    FOLDER/installed has what is to be installed, FOLDER/shared is a folder that all machines have.
# GROUP is the control group below which they have theirs.
set -eu
folder=$1 group=$2
shift 2
here=$(dirname "$0")
ip link set lo up
ip link add lan type bridge
ip address add 10.0.0.100/24 dev lan
ip link set lan up
for machine in "$@"; do
  name=${machine%=*}
  mkdir -p "$group/$name" "$folder/machines/$name"
  (
    echo 0 > "$group/$name/cgroup.procs"
    exec setpriv --pdeathsig KILL unshare --mount --pid --uts --ipc --cgroup --net --fork --kill-child=KILL \
      sh "$here/machine.sh" "$folder" "$name" "${machine#*=}"
  ) > "$folder/machines/$name/log" 2>&1 &
  init=
  while [ -z "$init" ]; do
    kill -0 $! || exit 1
    init=$(pgrep -P $! || true)
  done
  ip link add "$name" type veth peer name eth0 netns "$init"
  ip link set "$name" master lan up
  echo "$init" > "$folder/machines/$name/init"
done
echo ready
wait
