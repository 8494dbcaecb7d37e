//! What the daemons, the VMM and the program `drover-backup` exchange.
//!
//! ```text
//!   agent or controller ── request ──> ┐
//!   VMM or agent <──── disk stream ──> ┴ standard input, a socket ── drover-backup ──> store
//!   agent or controller <── events ──── standard output ───────────────┘
//! ```
//!
//! The worker opens no disk, and the VMM reaches no store.

pub mod stream;
pub mod tracking;
pub mod worker;

/// The slot under which a backup stores the VM's kernel.
pub const KERNEL_SLOT: u32 = 100;
/// The slot under which a backup stores the VM's initrd.
pub const INITRD_SLOT: u32 = 101;
/// The size of the largest disk, in bytes.
pub const DISK_BYTES_MAX: u64 = 64 << 40;

/// The size of the blocks in which a disk is tracked and stored, in bytes.
///
/// It is 64 KiB up to 1 TiB, and doubles with the disk's size from there. So a disk has at most 2^24 blocks, which bounds
/// its bitmap and the memory that restic needs for pruning.
pub fn block_bytes(disk_bytes: u64) -> u64 {
    let tebibytes = disk_bytes.min(DISK_BYTES_MAX).div_ceil(1 << 40);
    (64 << 10) * tebibytes.next_power_of_two()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_double_with_each_doubling_above_one_tebibyte() {
        let sizes = [0, 1 << 40, (1 << 40) + 1, 3 << 40, DISK_BYTES_MAX];
        assert_eq!(
            sizes.map(|size| block_bytes(size) >> 10),
            [64, 64, 128, 256, 4096]
        );
    }
}
