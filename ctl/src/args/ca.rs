//! `ctl ca …`

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};

/// `ctl ca …`
#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Create the CA of a new cluster: ca.pem and ca.key
    Create {
        /// Folder for the CA
        dir: PathBuf,
        /// ID of the cluster: lower-case letters, digits and '-'
        #[arg(long, value_name = "ID")]
        cluster: String,
    },
    /// Issue an identity: ca.pem, NAME.pem and NAME.key
    Issue {
        /// Folder of the CA
        dir: PathBuf,
        /// Kind of identity: controller, host, user or monitor (only reads metrics)
        #[arg(long, value_enum, hide_possible_values = true)]
        role: CaRole,
        /// Name of the controller, host, user or monitor
        #[arg(long)]
        name: String,
        /// Folder for the files
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Create a CA that replaces the current one; the cluster trusts both during the transition
    Renew {
        /// Folder of the current CA
        dir: PathBuf,
        /// Folder for the new CA
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Give the CA's key to the controllers, so that they renew all certificates
    Entrust {
        /// Folder of the CA
        dir: PathBuf,
    },
}

/// What an identity is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CaRole {
    /// A drover-controller
    Controller,
    /// A drover-agent and its VMMs
    Host,
    /// A person or a script with ctl
    User,
    /// A monitoring system that only reads metrics
    Monitor,
}
