//! Writes and reads the backups of VMs, in restic's repository format.
