"""The test of GRUB on a CD, which is the same for both kinds of firmware. The menu is guests/menu.cfg."""

import itertools

from cluster import Cluster
from guest_images import guest
from machine import until
from screen import Screen, read_file
from vms import Vm, new_vm

# Makes each command's output differ from the earlier ones on the screen.
COMMAND_NUMBERS = itertools.count()
LABEL_READS_MAX = 10
# The command `label` waits by GRUB's clock, which may be slow.
LABEL_PATIENCE_S = 900


def wait_for_cd(screen: Screen, label: str) -> None:
    """Waits until GRUB reads this label. Firmware fails the first read of a new CD."""
    for _ in range(LABEL_READS_MAX):
        tag = f"cd{next(COMMAND_NUMBERS)}"
        screen.type(f"label {tag}")
        screen.press("enter")
        screen.wait_for(f"{tag}=", LABEL_PATIENCE_S)
        if f"{tag}={label}" in screen.text():
            return
    raise AssertionError(f"GRUB has not read the label {label} in {LABEL_READS_MAX} attempts")


def check_typing(vm: Vm, screen: Screen) -> None:
    screen.press("c")
    screen.wait_for("grub>")
    screen.type("echo Quick_Fox-42!")
    screen.press("enter")
    screen.wait_for("\nQuick_Fox-42!")
    vm.ctl("vm", "send-keys", vm.name, "--text", "echo Sent")
    vm.ctl("vm", "send-keys", vm.name, "enter")
    screen.wait_for("\nSent")


def check_grub_on_cd(cluster: Cluster, firmware: str, platform: str) -> None:
    """Boots by `firmware`, which GRUB calls `platform`. One VNC session lasts from the boot to the end."""
    entry = f"Started by {platform} from iso9660"
    with new_vm(cluster, f"grub-{firmware}") as vm:
        vm.ctl("image", "import", guest("data.iso"), "--replace")
        vm.create("--boot", firmware, "--cdrom=grub.iso", "--memory=128MiB")
        with vm.screen() as screen:
            vm.wait_for_console(entry)
            screen.wait_for(entry)
            # A picture may be taken while GRUB is still drawing.
            until(
                "a screenshot like the viewer's picture", lambda: read_file(vm.screenshot()) == screen.text()
            )
            check_typing(vm, screen)

            vm.migrate()
            screen.wait_for("\nQuick_Fox-42!")
            wait_for_cd(screen, "GRUB_CD")
            vm.ctl("vm", "eject", vm.name)
            wait_for_cd(screen, "none")
            vm.ctl("vm", "insert", vm.name, "data.iso")
            wait_for_cd(screen, "OTHER_CD")
            until("the label in a screenshot", lambda: "=OTHER_CD" in read_file(vm.screenshot()))
