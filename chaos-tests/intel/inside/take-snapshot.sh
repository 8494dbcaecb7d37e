# Boots Linux, takes a snapshot, and leaves in /cluster/before what restore-snapshot.sh compares with.
. /tests/linux-guest.sh

start_cluster 1
ask vm create vm --image vmlinux --initrd initrd --memory 96MiB --start --wait --timeout 5m \
  --cmdline "console=ttyS0 quiet panic=-1 mitigations=off cryptomgr.notests init_on_alloc=0"
attach
await_line "$REPORT"
measure_boot_time
ask vm snapshot create vm before
catch_up
await_line "$REPORT"
ask vm stop vm
# This host stays up for the controller until its lease ends.
ask host cordon host1

describe_host
cat >before <<END
boot=$boot file=$file old_tick=$(field tick) old_booted_cs=$booted_cs uptime_cs=0
old_kernel=$kernel old_model=$model old_tsc_mhz=$tsc_mhz
END
