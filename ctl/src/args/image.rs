//! `ctl image …`

use clap::{Args, Subcommand};

/// `ctl image …`
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// List images with their problems and hosts
    #[command(alias = "ls")]
    List,
    /// Copy an image to all hosts that are up
    Import(ImportArgs),
    /// Delete an image from all hosts, unless a VM boots from it
    #[command(alias = "rm")]
    Delete {
        /// Name of the image
        image: String,
    },
}

/// `ctl image import …`
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// File, or http:// or https:// URL (requires curl)
    #[arg(value_name = "FILE|URL")]
    pub source: String,
    /// Name on the hosts [default: name of the file]
    #[arg(long)]
    pub name: Option<String>,
    /// Import only if the content has this SHA-256 digest
    #[arg(long, value_name = "DIGEST", value_parser = parse_sha256)]
    pub sha256: Option<String>,
    /// Replace an existing image with the same name
    #[arg(long)]
    pub replace: bool,
}

fn parse_sha256(text: &str) -> Result<String, String> {
    if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(text.to_ascii_lowercase());
    }
    Err("expected 64 hexadecimal digits".to_owned())
}
