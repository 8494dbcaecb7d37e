//! The manifest: a line such as `SHA256(disk.vmdk)= 4a21…` for each file of the package, or `4a21…  disk.vmdk` as
//! `sha256sum` writes it.

use std::collections::BTreeMap;

use ring::digest::{Algorithm, Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512};

use crate::error::{Error, Result, quoted, refuse};
use crate::files::inner_path;

/// The expected digests of a package's files.
#[derive(Debug, Default)]
pub struct Manifest(BTreeMap<String, Vec<(&'static Algorithm, String)>>);

impl Manifest {
    /// Parses a manifest.
    ///
    /// # Errors
    /// A line has another form or an unknown algorithm.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let mut manifest = Self::default();
        let text = match drover_text::decode(bytes) {
            Ok(text) => text.replace("\r\n", "\n").replace('\r', "\n"),
            Err(error) => refuse!("the manifest cannot be read: {error}"),
        };
        let lines = (1..).zip(text.lines().map(str::trim));
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            let Some((name, algorithm, digest)) = parse_line(line) else {
                refuse!(
                    "line {number} of the manifest is {}, expected SHA256(FILE)= DIGEST or DIGEST FILE, with SHA-1, SHA-256 or SHA-512 and a relative path; correct it, or remove the manifest",
                    quoted(line)
                );
            };
            let digests = manifest.0.entry(name).or_default();
            match digests.iter().find(|(known, _)| *known == algorithm) {
                None => digests.push((algorithm, digest)),
                Some((_, known)) if *known == digest => {}
                Some(_) => {
                    refuse!("line {number} of the manifest contradicts an earlier one; remove one of them")
                }
            }
        }
        Ok(manifest)
    }

    /// The check for the file with any of these paths; `None` if the manifest has no digest for it.
    pub fn verifier(&self, paths: &[String]) -> Option<Verifier> {
        let (name, digests) = paths.iter().find_map(|path| self.0.get_key_value(path))?;
        let start =
            |(algorithm, digest): &(&'static Algorithm, String)| (Context::new(algorithm), digest.clone());
        Some(Verifier {
            name: name.clone(),
            digests: digests.iter().map(start).collect(),
        })
    }
}

fn parse_line(line: &str) -> Option<(String, &'static Algorithm, String)> {
    let (name, algorithm, digest) = split_tagged(line).or_else(|| split_plain(line))?;
    let digest = digest.trim().to_ascii_lowercase();
    let is_valid =
        digest.len() == 2 * algorithm.output_len() && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid.then_some((inner_path(name.trim())?, algorithm, digest))
}

/// The name, algorithm and digest in `SHA256(FILE)= DIGEST`.
fn split_tagged(line: &str) -> Option<(&str, &'static Algorithm, &str)> {
    let (left, digest) = line.rsplit_once('=')?;
    let (algorithm, name) = left.trim_end().strip_suffix(')')?.split_once('(')?;
    // The names with "2-" are those of OpenSSL 3.
    let algorithm = match algorithm.trim().to_ascii_uppercase().as_str() {
        "SHA1" => &SHA1_FOR_LEGACY_USE_ONLY,
        "SHA256" | "SHA2-256" => &SHA256,
        "SHA512" | "SHA2-512" => &SHA512,
        _ => return None,
    };
    Some((name, algorithm, digest))
}

/// The same in `DIGEST  FILE`, or in `DIGEST *FILE` of the binary mode. The digest's length tells the algorithm.
fn split_plain(line: &str) -> Option<(&str, &'static Algorithm, &str)> {
    let (digest, name) = line.split_once([' ', '\t'])?;
    let algorithm = [&SHA1_FOR_LEGACY_USE_ONLY, &SHA256, &SHA512]
        .into_iter()
        .find(|algorithm| digest.len() == 2 * algorithm.output_len())?;
    Some((name.strip_prefix('*').unwrap_or(name), algorithm, digest))
}

/// Compares a file's content with the manifest.
pub struct Verifier {
    name: String,
    digests: Vec<(Context, String)>,
}

impl Verifier {
    /// Takes the next bytes of the file.
    pub fn update(&mut self, data: &[u8]) {
        for (context, _) in &mut self.digests {
            context.update(data);
        }
    }

    /// Ends the check.
    ///
    /// # Errors
    /// [`Error::Digest`].
    pub fn finish(self) -> Result<()> {
        for (context, expected) in self.digests {
            let digest = context.finish();
            let octets: Vec<String> = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
            let found = octets.concat();
            if found != expected {
                return Err(Error::Digest(format!(
                    "{} has the digest {found}, but the manifest has {expected}; copy the package again, or update the manifest (.mf) if you changed the file",
                    quoted(&self.name)
                )));
            }
        }
        Ok(())
    }
}
