# Restores the snapshot of take-snapshot.sh on a different host, an hour later.
. /tests/linux-guest.sh
. ./before
# The console delays a report by a tenth of this. An unscaled TSC would gain as much each second.
TOLERANCE_CS=50

describe_host
expect "the host's kernel" "$kernel" != "$old_kernel"
expect "the host's CPU model" "$model" != "$old_model"
expect "the host's TSC rate" "$tsc_mhz" -gt "$old_tsc_mhz"

start_cluster 2
ask host uncordon host2
ask vm snapshot restore vm before --timeout 5m
attach

# The console repeats the reports from before the snapshot, so `check_line` also compares the uptime across the restore.
# Without input, only the guest's timers can wake it.
await_line "guest tick=$((old_tick + 3)) *"

for _ in 1 2 3; do
  measure_boot_time
  ahead_cs=$((old_booted_cs - booted_cs))
  step "the guest's clock is ahead by $ahead_cs cs"
  expect "the error of the guest's clock" "${ahead_cs#-}" -le $TOLERANCE_CS
done
