# Runs `ctl ceph join` until it ends by itself, and kills it at each step that it announces for the first time.
# usage: kill_join.sh STEPS ARGUMENT…    STEPS is a pattern for the first words of the announcements.
set -u
steps=$1
shift
declare -A seen
while true; do
  exec 3< <(exec setsid ctl ceph join "$@" 2>&1)
  pid=$! killed=
  while read -r line <&3; do
    echo "$line"
    if [[ $line =~ ^($steps) ]] && [ -z "${seen[$BASH_REMATCH]:-}" ]; then
      seen[$BASH_REMATCH]=1 killed=1
      kill -KILL -- "-$pid"
      echo "killed at: $line"
      break
    fi
  done
  wait "$pid"
  status=$?
  [ -n "$killed" ] || exit "$status"
done
