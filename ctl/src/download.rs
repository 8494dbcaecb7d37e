//! Downloads a file with the user's proxies and CAs.

use drover_http::{Client, Download, DownloadPolicy, Proxies, trust_of_user};
use tokio::io::{AsyncWriteExt, DuplexStream};
use url::Url;

use crate::failure::{CliError, Exit, Result};

/// Writes the file at `url` to `sink`.
pub async fn download(url: &str, mut sink: DuplexStream) -> Result<()> {
    let url = Url::parse(url).map_err(|error| failed(&format!("the URL is invalid: {error}")))?;
    let client = Client {
        tls: Some(trust_of_user()),
        proxies: Proxies::from_env().like_curl(),
    };
    let mut download = Download::open(client, AnyServer, url).await?;
    while let Some(chunk) = download.next_chunk().await? {
        let written = sink.write_all(&chunk).await;
        written.map_err(|error| CliError::io("download failed", &error))?;
    }
    Ok(())
}

fn failed(problem: &str) -> CliError {
    CliError::new(Exit::Failed, "io", format!("download failed: {problem}"))
}

struct AnyServer;

impl DownloadPolicy for AnyServer {
    type Error = CliError;
    const REDIRECTS_MAX: usize = 50;
    const TRUST_SETTING: &'static str = "SSL_CERT_FILE or CURL_CA_BUNDLE";

    fn redirect(&self, from: &Url, location: &str) -> Result<Url> {
        let target = from.join(location).ok();
        let target = target.filter(|url| matches!(url.scheme(), "http" | "https"));
        target.ok_or_else(|| failed("the server redirected to something other than an http or https URL"))
    }

    fn failed(_: &Url, problem: &str) -> CliError {
        failed(&format!("the server {problem}"))
    }
}
