//! `ctl volume …`

use clap::Subcommand;

use crate::units::parse_mib;

/// `ctl volume …`
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume for `ctl vm create --disk`
    Create {
        /// Name: lower-case letters, digits and '-'
        name: String,
        /// Size in MiB or with a unit, e.g. 1.5G (1G = 1GB = 1024 MiB), rounded up to whole MiB; space is allocated on
        /// write [default: size of the image]
        #[arg(long, value_parser = parse_mib, value_name = "SIZE", required_unless_present_any = ["image", "nbd"])]
        size: Option<u64>,
        /// Import an image of kind `disk` or `qcow2` (see `ctl image list`)
        #[arg(long)]
        image: Option<String>,
        /// Use an NBD export, nbd://HOST/NAME or nbd://HOST:PORT/NAME; its last 64 KiB are reserved
        #[arg(long, value_name = "URI", conflicts_with_all = ["size", "image", "pool"])]
        nbd: Option<String>,
        /// Pool for the volume; the VM's hosts must have it (see `ctl host show`)
        #[arg(long, default_value = "default")]
        pool: String,
        /// Do not wait for the import of the image
        #[arg(long)]
        no_wait: bool,
    },
    /// Grow a volume; a running guest sees the new size
    Resize {
        /// Name of the volume
        volume: String,
        /// New size in MiB or with a unit, e.g. 20G (1G = 1GB = 1024 MiB), rounded up to whole MiB
        #[arg(value_parser = parse_mib, value_name = "SIZE")]
        size: u64,
    },
    /// List volumes and the VMs that use them
    #[command(alias = "ls")]
    List,
    /// Delete an unused volume and its data; the data of an NBD export stays
    #[command(alias = "rm")]
    Delete {
        /// Name of the volume
        volume: String,
        /// Keep the volume's file in the pool
        #[arg(long, alias = "keep-content")]
        keep_data: bool,
    },
}
