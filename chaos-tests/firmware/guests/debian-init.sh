#!/bin/busybox sh
# The first program of debian.qcow2. Like an installer, it replaces the fallback loader with a boot entry named "debian".
# Then it prints a heartbeat such as
#
#   heartbeat 7 boot=1f0c22d1 by=debian entries=,UiApp,debian,
#
# with the boot's id, the entry that the firmware started, and all entries. A word that is typed on the keyboard becomes
# the name of another entry.
/bin/busybox mkdir -p /proc /sys /dev /esp
/bin/busybox --install -s /bin
export PATH=/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
while read -r module; do insmod "/modules/$module"; done </modules/order
mount -t efivarfs variables /sys/firmware/efi/efivars

add_entry() {
    efibootmgr --quiet "$1" --disk /dev/vda --part 1 --loader '\EFI\debian\grubx64.efi' --label "$2"
}

# Prints the names of the entries whose numbers match $1, without spaces.
names() {
    efibootmgr | cut -f 1 | sed -n "s/^Boot$1[* ] //p" | tr ' ' _
}

report() {
    current=$(efibootmgr | sed -n 's/^BootCurrent: //p')
    echo "boot=$(cut -c 1-8 /proc/sys/kernel/random/boot_id) by=$(names "$current") entries=,$(names '....' | tr '\n' ,)"
}

mount -t vfat /dev/vda1 /esp
if test -d /esp/EFI/BOOT; then
    add_entry --create debian && rm -r /esp/EFI/BOOT
fi
umount /esp
efibootmgr

exec 3</dev/tty1
state=$(report)
count=0
while true; do
    count=$((count + 1))
    echo "heartbeat $count $state"
    if read -r -t 3 word <&3; then
        add_entry --create-only "$word"
        state=$(report)
    fi
done
