# What both halves of the snapshot test know about the guest of guest-init.sh.
. /tests/cluster.sh
REPORT='guest tick=* uptime_cs=* boot=* file=*'

check_line() {
  case $line in
  $REPORT)
    expect "the guest's boot" "$(field boot)" = "${boot:=$(field boot)}"
    expect "the checksum of the guest's file" "$(field file)" = "${file:=$(field file)}"
    expect "the guest's uptime" "$(field uptime_cs)" -gt "${uptime_cs:-0}"
    uptime_cs=$(field uptime_cs)
    ;;
  *"Kernel panic"* | *BUG:* | *Oops* | *WARNING:*) fail "the guest's kernel reports a fault" ;;
  esac
}

# Sets $booted_cs to the host's time minus the guest's uptime. It is constant while the guest's clock is right.
measure_boot_time() {
  catch_up
  await_line "$REPORT"
  now=$EPOCHREALTIME
  booted_cs=$((${now%.*}${now#*.} / 10000 - uptime_cs))
}

describe_host() {
  kernel=$(uname -r)
  model=$(sed -n 's/^model\t*: //p' /proc/cpuinfo)
  tsc_mhz=$(dmesg | sed -n 's/.*tsc: Detected \([0-9]*\).*/\1/p' | tail -n 1)
}
