//! The file with the certificates that are trusted for a store's server.

use std::path::Path;

use crate::failure::{CliError, Result};
use crate::text_file;

/// The most that the cluster stores.
const BYTES_MAX: usize = 32 << 10;
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";
/// The object identifier of PKCS #7 signed data in DER (RFC 2315, section 14).
const SIGNED_DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02";

/// Reads the certificates, and returns them as PEM without indentation and other text.
pub fn read(path: &Path) -> Result<String> {
    parse(&text_file::read_bytes(path)?)
        .map_err(|problem| CliError::usage(format!("the CA file {} {problem}", path.display())))
}

fn parse(bytes: &[u8]) -> std::result::Result<String, String> {
    let text = drover_text::decode_pem(bytes);
    if text.contains("PRIVATE KEY") {
        return Err("contains a private key, expected only certificates".to_owned());
    }
    // The next file may begin with a comment, on the last line of a certificate.
    let text = text.replace(END, &format!("{END}\n"));
    let (mut pem, mut is_inside) = (String::new(), false);
    for line in text.split(['\n', '\r']).map(str::trim) {
        if is_inside && line == BEGIN {
            break;
        }
        if line == BEGIN || is_inside && !line.is_empty() {
            pem.extend([line, "\n"]);
            is_inside = line != END;
        }
    }
    match pem.len() {
        _ if is_inside => Err(format!("has a certificate without the line {END}; copy it again")),
        0 => Err(other_form(bytes, text.trim())),
        1..=BYTES_MAX => Ok(pem),
        _ => Err(format!(
            "is a bundle of {} certificates, larger than 32 KiB; give only the server's CA, which \
             `openssl s_client -showcerts -connect HOST:PORT` names",
            pem.matches(BEGIN).count()
        )),
    }
}

/// Describes a file without PEM certificates.
fn other_form(bytes: &[u8], text: &str) -> String {
    let is_pkcs7 = bytes.windows(SIGNED_DATA.len()).any(|part| part == SIGNED_DATA);
    let (form, command) = match bytes {
        [0x30, 0x80..=0x83, ..] if is_pkcs7 => ("PKCS #7 in DER", "pkcs7 -inform der -print_certs -in FILE"),
        [0x30, 0x80..=0x83, ..] => ("DER", "x509 -inform der -in FILE"),
        _ if text.contains("BEGIN PKCS7") => ("PKCS #7", "pkcs7 -print_certs -in FILE"),
        _ if text.contains("BEGIN TRUSTED") => ("OpenSSL's TRUSTED CERTIFICATE", "x509 -in FILE"),
        _ if text.starts_with("LS0tLS1CRUdJTi") => {
            return "is PEM encoded in base64; convert it with `base64 -d FILE > ca.pem`".to_owned();
        }
        _ => return format!("has no certificate, expected a line {BEGIN}"),
    };
    format!("has the form {form}; convert it with `openssl {command} -out ca.pem`")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate() -> String {
        format!("{BEGIN}\nMIIB\nfA==\n{END}\n")
    }

    #[test]
    fn the_layout_does_not_change_the_certificates() {
        for seed in 0..=255_u8 {
            let hash = blake3::hash(&[seed]);
            let pick = |at: usize, from: [&'static str; 4]| from[usize::from(hash.as_bytes()[at]) % 4];
            let saved = |at: usize| {
                let before = pick(at, ["", "\u{feff}", "Issuer: größe\n", "    "]);
                let line_end = pick(at + 1, ["\n", "\r\n", "\n    ", " \n\n"]);
                format!("{before}{}", certificate().trim().replace('\n', line_end))
            };
            let text = [saved(0), saved(2)].join(pick(4, ["", "\n", "\r\n", " "]));
            assert_eq!(parse(text.as_bytes()), Ok(certificate().repeat(2)), "seed {seed}");
        }
    }

    #[test]
    fn a_certificate_in_a_comment_is_not_trusted() {
        let text = format!("# {BEGIN}\n# AAAA\n# {END}\n{}", certificate());
        assert_eq!(parse(text.as_bytes()), Ok(certificate()));
    }

    #[test]
    fn other_forms_are_named_with_their_remedy() {
        let labelled = |label| certificate().replace("CERTIFICATE", label).into_bytes();
        for (bytes, words) in [
            (b"\x30\x82\x01\x7c".to_vec(), "x509 -inform der"),
            ([b"\x30\x82\x01\x7c", SIGNED_DATA].concat(), "pkcs7 -inform der"),
            (labelled("PKCS7"), "pkcs7 -print_certs"),
            (labelled("TRUSTED CERTIFICATE"), "x509 -in FILE"),
            (labelled("EC PRIVATE KEY"), "private key"),
            (b"LS0tLS1CRUdJTiBD".to_vec(), "base64 -d"),
            (certificate().repeat(600).into_bytes(), "600 certificates"),
            (
                format!("{BEGIN}\n{}", certificate()).into_bytes(),
                "copy it again",
            ),
            (Vec::new(), "no certificate"),
        ] {
            let problem = parse(&bytes).unwrap_err();
            assert!(problem.contains(words), "{words}: {problem}");
        }
    }
}
