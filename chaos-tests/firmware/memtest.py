"""memtest86+ on the screen. It draws into the framebuffer under UEFI, and writes text memory under BIOS."""

from cluster import Cluster
from vms import SLOW_PATIENCE_S, new_vm


def check_memtest(cluster: Cluster, boot: str) -> None:
    """It runs, and opens its menu at a key."""
    with new_vm(cluster, "memtest") as vm:
        vm.create(f"--boot={boot}", "--cdrom=memtest.iso", "--memory=128MiB")
        with vm.screen() as screen:
            screen.wait_for("Status: Testing", SLOW_PATIENCE_S)
            text = screen.text()
            assert "Memtest86+" in text
            assert "Errors: 0" in text
            screen.press("f1")
            screen.wait_for("Test selection", SLOW_PATIENCE_S)
