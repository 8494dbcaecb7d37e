# Runs a host in Bochs, without a network. Part of run.sh.
#
# The host's clocks count instructions, so its timeouts do not depend on this machine's speed or load.

say() {
  printf '%4d %s\n' "$SECONDS" "$*"
}

# Prints the host's console, and keeps it in the file `console`.
show_console() {
  local line
  while IFS= read -r line; do say "${line%$'\r'}"; done | tee console
}

# Boots a host from `disk.raw`, and runs inside/$1 there. The further arguments are NAME=VALUE:
#
#   cpu      a CPU model of Bochs, with VMX
#   linux    the kernel's version
#   tsc_mhz  the rate of the TSC, and of instructions
#   clock_s  how far the host's clock is ahead of this machine's
run_host() {
  local cpu linux tsc_mhz clock_s libraries=$tools/usr/lib/x86_64-linux-gnu
  local "${@:2}"
  local parameters=(
    "console=ttyS0,115200" quiet panic=-1 reboot=t "test=$1"
    # The TSC counts instructions, whatever rate CPUID reports.
    "tsc_early_khz=${tsc_mhz}000" tsc=reliable
    # Bochs 3.0 has bugs in XSAVES and XSAVEC. It offers FSRM without ERMS, which crashes Linux.
    "clearcpuid=xsaves,xsavec,fsrm" no5lvl
    # These only save time.
    mitigations=off cryptomgr.notests init_on_alloc=0 nowatchdog
  )
  build_cd "$linux" "${parameters[*]}"
  # The clock starts a minute ahead, so that the new certificates are valid.
  cat >bochsrc <<END
cpu: model=$cpu, ips=${tsc_mhz}000000, reset_on_triple_fault=0, ignore_bad_msrs=1
memory: guest=1024, host=1024
clock: sync=none, time0=$((EPOCHSECONDS + 60 + clock_s))
romimage: file="$tools/usr/share/bochs/BIOS-bochs-latest", options=fastboot
vgaromimage: file="$tools/usr/share/vgabios/vgabios.bin"
ata0-master: type=disk, path=disk.raw
ata1-master: type=cdrom, path=cd.iso, status=inserted
boot: cdrom
com1: enabled=1, mode=file, dev=/dev/fd/3
# Debian's build cannot run without a display. This one needs neither X nor a port.
display_library: term
plugin_ctrl: speaker=0, parallel=0
log: bochs.log
panic: action=fatal
error: action=ignore
END
  say "booting a host: ${*:2}"
  # In the background, so that a signal ends this shell at once. The kernel then kills Bochs.
  TERM=vt100 LTDL_LIBRARY_PATH=$libraries/bochs/plugins setpriv --pdeathsig KILL "$target/debug/drover-emulated-host" pin -- \
    "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$tools/usr/bin/bochs-bin" -q -unlock -f bochsrc \
    3>&1 </dev/null >bochs.out 2>&1 | show_console &
  wait
  # Bochs exits with 1 also when the host powers off, so the console tells the result.
  if ! grep -q "^ *[0-9]* $1 exited with 0$" console; then
    say "$1 failed. The last messages of Bochs:"
    tail -n 5 bochs.out bochs.log
    exit 1
  fi
}
