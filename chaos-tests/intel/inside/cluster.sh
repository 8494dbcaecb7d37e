# What the tests share inside a host: one controller and agents on loopback, and the console of the VM `vm`.
cd /cluster
export DROVER_CONTEXT=/cluster/context.json
CR=$(printf '\r')
# Emulated seconds for a step that takes a few.
PATIENCE_S=120

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

# Announces a step, with the emulated seconds since the host's boot.
step() {
  read -r uptime _ </proc/uptime
  echo "[$uptime] $*"
}

# Fails unless the arguments after the description $1 are true for test(1).
expect() {
  what=$1
  shift
  test "$@" || fail "$what: expected $*"
}

# Repeats the command after the description $1 until it succeeds.
await() {
  what=$1
  shift
  for _ in $(seq $PATIENCE_S); do
    sleep 1
    if "$@"; then return; fi
  done
  fail "timed out waiting for $what"
}

identity() {
  echo "\"cluster_id\": \"intel\", \"tls\": {\"ca\": \"tls/$1/ca.pem\", \"cert\": \"tls/$1/$1.pem\", \"key\": \"tls/$1/$1.key\"}"
}

# Starts the controller and the agents of the hosts with the given numbers, and waits until these are up.
start_cluster() {
  step "Linux $(uname -r) on$(sed -n 's/^model name.*://p' /proc/cpuinfo)"
  test -d /sys/module/kvm_intel || fail "kvm_intel is not loaded"
  echo "{$(identity admin), \"controllers\": [\"127.0.0.1:7001\"]}" >context.json
  # All processes share one slow processor.
  cat >c1.json <<END
{$(identity c1), "id": 1, "name": "c1", "data_dir": "c1", "listen": "127.0.0.1:7001", "advertise": "127.0.0.1:7001",
 "members": [{"id": 1, "name": "c1", "addr": "127.0.0.1:7001"}],
 "settings": {"lease_ms": 60000, "heartbeat_ms": 5000, "max_downtime_ms": 20000, "prepare_timeout_ms": 60000,
              "stall_timeout_ms": 60000, "switchover_timeout_ms": 60000}}
END
  drover-controller --config c1.json 2>/tmp/c1.log &
  for number; do
    cat >"host$number.json" <<END
{$(identity "host$number"), "name": "host$number", "data_dir": "host$number", "controllers": ["127.0.0.1:7001"],
 "listen": "127.0.0.1:71${number}0", "advertise": "127.0.0.1:71${number}0", "migration_ip": "127.0.0.1",
 "images_dir": "/images", "vmm": "/bin/drover-vmm", "cpus": 2, "memory_mib": 512, "huge_pages": false,
 "pools": {"default": "pool"}}
END
    drover-agent --config "host$number.json" 2>"/tmp/host$number.log" &
  done
  for number; do await "host$number" is_up "host$number"; done
}

is_up() {
  ctl -o json host show "$1" >/tmp/answer 2>/tmp/ctl.log && test "$(json state)" = up
}

# Runs ctl as a step, and keeps its answer for `json`.
ask() {
  step ctl "$@"
  ctl -o json "$@" >/tmp/answer 2>/tmp/ctl.log || fail "ctl exited with $?: $(cat /tmp/answer /tmp/ctl.log)"
}

# Prints the value of the first key $1 in the last answer.
json() {
  awk -F '[ ":,]+' -v key="$1" '$2 == key { print $3; exit }' /tmp/answer
}

# Opens the VM's console: descriptor 3 reads it, and 4 writes to it.
attach() {
  mkfifo /tmp/output /tmp/input
  ctl vm console vm >/tmp/output </tmp/input 2>/tmp/console.log &
  exec 3</tmp/output 4>/tmp/input
}

# Reads the console into $line until that matches the pattern $1. Each line first passes the test's `check_line`.
await_line() {
  for _ in $(seq $PATIENCE_S); do
    read -r -t $PATIENCE_S line <&3 || fail "the console is silent or closed; expected $1"
    line=${line%"$CR"}
    echo "  $line"
    check_line
    case $line in $1) return ;; esac
  done
  fail "the guest did not print $1"
}

# Skips the output that the guest has printed so far.
catch_up() {
  pings=$((${pings:-0} + 1))
  echo "ping $pings" >&4
  await_line "* pong $pings"
}

# Prints the value of NAME=VALUE in $line, for the name $1.
field() {
  value=${line#* "$1"=}
  echo "${value%% *}"
}
