//! `ctl image list|import|delete`.
//!
//! ```text
//! file ─► digest ─┐
//!                 ├─► pieces ─► a controller ─► all hosts that are up
//! URL ────────────┘
//! ```
//!
//! A file is read twice: its digest goes first, so that hosts that have it are left out. A download is sent as it arrives,
//! and its digest last; if it is not the expected one, the hosts discard what they got.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::download::KEEP_ALIVE_INTERVAL;
use drover_proto::{Code, rpc, v1};
use drover_views::units::bytes;
use drover_views::{ImageChangeView, ImageView, ReasonView};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, Take};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Session;
use crate::bar::Bar;
use crate::client::RetryPolicy;
use crate::confirm::Consent;
use crate::download::download;
use crate::failure::{CliError, Exit, Result};
use crate::interrupt::Interrupts;
use crate::units::parse_duration;
use crate::wait::{Deadline, Wait, WaitStatus};

/// Bytes of one message; controllers take no more.
const PIECE_BYTES: usize = 128 << 10;
/// Messages that wait for the controller.
const QUEUED_MAX: usize = 4;
/// Longest name of an image.
const NAME_BYTES_MAX: usize = 128;
/// How long to wait until the hosts have reported a new image. Nothing is wrong if that takes longer.
const REPORTED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the hosts may take to remove a large file.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(25);

/// `ctl image …`
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// List images with their problems and hosts
    #[command(alias = "ls")]
    List,
    /// Copy an image to all hosts that are up
    Import(ImportArgs),
    /// Delete an image from all hosts, unless a VM boots from it or a snapshot needs it
    #[command(alias = "rm")]
    Delete {
        /// Name of the image
        image: String,
        /// Whether to prompt
        #[command(flatten)]
        consent: Consent,
    },
}

/// `ctl image import …`
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// File, or http:// or https:// URL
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
    /// Cancel the import after this time [default: no limit]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub timeout: Option<Duration>,
}

fn parse_sha256(text: &str) -> std::result::Result<String, String> {
    if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(text.to_ascii_lowercase());
    }
    Err("expected 64 hexadecimal digits".to_owned())
}

/// `ctl image …`
pub async fn run(session: &Session, command: ImageCommand) -> Result<()> {
    match command {
        ImageCommand::List => session.out.list(&list(session).await?),
        ImageCommand::Import(args) => {
            let deadline = Deadline::after(args.timeout);
            // The image comes from this process, so the import cannot continue without it.
            let sequel = "it was cancelled, and the same command repeats it";
            tokio::select! {
                ended = import(session, &args) => ended,
                () = deadline.passed() => Err(deadline.error("the import", sequel)),
                _ = tokio::signal::ctrl_c() => Err(CliError::interrupted("import cancelled")),
            }
        }
        ImageCommand::Delete { image, consent } => {
            consent.ask_final(&format!("Delete image {image} from all hosts"))?;
            finish(session, &delete(session, &image).await?, "deleted from")
        }
    }
}

/// The images that the user sees.
async fn list(session: &Session) -> Result<Vec<ImageView>> {
    let listed = session.client.ask::<rpc::ListImages>(Default::default()).await?;
    Ok(listed.images.into_iter().map(ImageView::from).collect())
}

/// Deletes an image from all hosts.
pub async fn delete(session: &Session, name: &str) -> Result<ImageChangeView> {
    let request = v1::DeleteImageRequest {
        request_id: String::new(),
        name: name.to_owned(),
    };
    let client = &session.client;
    let answer = client.ask_with::<rpc::DeleteImage>(request, RetryPolicy::default(), REMOVE_TIMEOUT);
    let hosts = answer.await?.hosts;
    Ok(ImageChangeView::new(name.to_owned(), hosts, Vec::new()))
}

/// Sends `content` to the hosts as a new image, and returns the result on each. After the last byte a signal has to wait:
/// the hosts would store the image anyway.
pub async fn upload(
    session: &Session,
    name: &str,
    content: Take<File>,
    interrupts: &mut Interrupts,
) -> Result<Vec<v1::ImageOnHost>> {
    let mut import = Import::new(session, name.to_owned(), None, false).await?;
    let (first, total) = (import.first(""), content.limit());
    let (sender, pieces) = mpsc::channel(QUEUED_MAX);
    let send = interrupts.during(async {
        let sender = sender;
        sender.send(first).await.map_err(|_| closed())?;
        let sent = import.send(content, Some(total), &sender, None).await?;
        if sent.bytes != total {
            return Err(file_changed());
        }
        sender.send(last(&sent)).await.map_err(|_| closed())
    });
    let answer = exchange(session, send, pieces).await;
    import.bar.finish();
    Ok(answer?.hosts)
}

fn file_changed() -> CliError {
    CliError::new(Exit::Failed, "io", "the file has changed during the import")
}

async fn import(session: &Session, args: &ImportArgs) -> Result<()> {
    let mut import = Import::new(session, name_of(args)?, args.sha256.as_deref(), args.replace).await?;
    let outcome = if is_url(&args.source) {
        import.download(&args.source).await
    } else {
        import.file(Path::new(&args.source)).await
    };
    import.bar.finish();
    let (answer, blake3) = outcome.map_err(|failure| match failure.exit {
        Exit::TimedOut => failure.followed_by("the same command completes the import"),
        _ => failure,
    })?;
    let view = ImageChangeView::new(import.name.clone(), answer.hosts, answer.down);
    if !view.down.is_empty() {
        let down = view.down.join(", ");
        let text = format!("{down} is down; run the same command again when it is up");
        session.out.note(&text);
    }
    let reported = wait_until_reported(session, &view, &blake3, Deadline::after(REPORTED_TIMEOUT)).await?;
    let finished = finish(session, &view, "imported to");
    if let Some(image) = reported.iter().find(|image| !image.problem.is_empty()) {
        session.out.note(&unusable_warning(image));
    }
    finished
}

/// Why an image that has arrived cannot be used, and the command that converts it.
fn unusable_warning(image: &v1::Image) -> String {
    let remedy = match image.remedy.as_str() {
        "" => String::new(),
        command => format!(": {command}"),
    };
    format!(
        "warning: {} ({}) cannot be used: {}{remedy}",
        image.name, image.kind, image.problem
    )
}

struct Import<'a> {
    session: &'a Session,
    name: String,
    /// The expected digest.
    sha256: Option<&'a str>,
    replace: bool,
    bar: Bar,
}

type Outcome = Result<(v1::ImportImageResponse, String)>;

impl<'a> Import<'a> {
    async fn new(session: &'a Session, name: String, sha256: Option<&'a str>, replace: bool) -> Result<Self> {
        // Also finds a controller that answers: the image is sent only once.
        session.client.hosts(RetryPolicy::default()).await?;
        Ok(Self {
            session,
            bar: Bar::new(session.out, &name),
            name,
            sha256,
            replace,
        })
    }

    async fn file(&mut self, path: &Path) -> Outcome {
        let failed = |error| CliError::io(path.display(), &error);
        let metadata = tokio::fs::metadata(path).await.map_err(failed)?;
        if !metadata.is_file() {
            return Err(CliError::usage(format!("{} is not a file", path.display())));
        }
        let total = Some(metadata.len());
        let file = File::open(path).await.map_err(failed)?;
        let digest = self.digest(file, total).await?;
        let first = self.first(&digest.blake3);
        let file = File::open(path).await.map_err(failed)?;
        let (session, (sender, pieces)) = (self.session, mpsc::channel(QUEUED_MAX));
        let send = async {
            // Dropped at the end of this block, which ends the stream.
            let sender = sender;
            sender.send(first).await.map_err(|_| closed())?;
            let sent = self.send(file, total, &sender, None).await?;
            if sent.blake3 != digest.blake3 {
                return Err(file_changed());
            }
            sender.send(last(&sent)).await.map_err(|_| closed())
        };
        let answer = exchange(session, send, pieces).await?;
        Ok((answer, digest.blake3))
    }

    async fn download(&mut self, url: &str) -> Outcome {
        let (sink, content) = tokio::io::duplex(PIECE_BYTES);
        let first = self.first("");
        let sha256 = self.sha256;
        let (session, (sender, pieces)) = (self.session, mpsc::channel(QUEUED_MAX));
        let mut blake3 = String::new();
        let send = async {
            let sender = sender;
            sender.send(first).await.map_err(|_| closed())?;
            let sum = sha256.map(|_| Sha256Sum::start()).transpose()?;
            let ((), sent) = tokio::try_join!(download(url, sink), self.send(content, None, &sender, sum))?;
            check_sha256(sha256, &sent)?;
            blake3.clone_from(&sent.blake3);
            sender.send(last(&sent)).await.map_err(|_| closed())
        };
        let answer = exchange(session, send, pieces).await?;
        Ok((answer, blake3))
    }

    fn first(&self, blake3: &str) -> v1::ImportImageRequest {
        v1::ImportImageRequest {
            name: self.name.clone(),
            replace: self.replace,
            blake3: blake3.to_owned(),
            ..Default::default()
        }
    }

    /// The digests of a file, checked against the expected one.
    async fn digest(&mut self, mut file: File, total: Option<u64>) -> Result<Digest> {
        let sum = self.sha256.map(|_| Sha256Sum::start()).transpose()?;
        let mut hashing = Hashing::new(sum);
        while let Some(data) = read_piece(&mut file).await? {
            hashing.add(&data).await?;
            self.show("checking", hashing.bytes, total);
        }
        let digest = hashing.finish().await?;
        check_sha256(self.sha256, &digest)?;
        Ok(digest)
    }

    /// Sends the content, without the last message.
    async fn send(
        &mut self,
        mut content: impl AsyncRead + Unpin,
        total: Option<u64>,
        sender: &mpsc::Sender<v1::ImportImageRequest>,
        sum: Option<Sha256Sum>,
    ) -> Result<Digest> {
        let mut hashing = Hashing::new(sum);
        while let Some(data) = read_piece(&mut content).await? {
            hashing.add(&data).await?;
            let piece = v1::ImportImageRequest {
                data,
                ..Default::default()
            };
            sender.send(piece).await.map_err(|_| closed())?;
            self.show("importing", hashing.bytes, total);
        }
        hashing.finish().await
    }

    fn show(&mut self, what: &str, bytes_done: u64, total: Option<u64>) {
        let name = &self.name;
        match total {
            Some(bytes_total) => {
                self.bar
                    .show_bytes(&format!("{name} {what}"), bytes_done, bytes_total);
            }
            None => self
                .bar
                .show(&format!("{name} {what}, {}", bytes(bytes_done)), None),
        }
    }
}

/// Sends until the controller has answered, which it may do early if no host needs the image.
async fn exchange(
    session: &Session,
    send: impl Future<Output = Result<()>>,
    pieces: mpsc::Receiver<v1::ImportImageRequest>,
) -> Result<v1::ImportImageResponse> {
    let answer = session.client.import_image(pieces);
    tokio::pin!(answer);
    tokio::select! {
        biased;
        answer = &mut answer => return answer,
        sent = send => match sent {
            Err(failure) if failure.code == CLOSED => {}
            sent => sent?,
        },
    }
    // The controller limits the time of each host, and pings detect its own failure.
    answer.await
}

/// The code of [`closed`], which no user sees.
const CLOSED: &str = "closed";

/// The controller takes nothing more; its answer says why.
fn closed() -> CliError {
    CliError::new(Exit::Failed, CLOSED, "the controller has ended the import")
}

fn last(digest: &Digest) -> v1::ImportImageRequest {
    v1::ImportImageRequest {
        finished: true,
        bytes: digest.bytes,
        blake3: digest.blake3.clone(),
        ..Default::default()
    }
}

/// The next bytes of the image; `None` at its end. A slow source gives short or empty pieces, which keep the import alive.
async fn read_piece(content: &mut (impl AsyncRead + Unpin)) -> Result<Option<Vec<u8>>> {
    let mut data = Vec::with_capacity(PIECE_BYTES);
    let mut part = content.take(PIECE_BYTES as u64);
    let fill = async {
        while data.len() < PIECE_BYTES && part.read_buf(&mut data).await? > 0 {}
        Ok(())
    };
    let Ok(read) = timeout(KEEP_ALIVE_INTERVAL, fill).await else {
        return Ok(Some(data));
    };
    read.map_err(|error| CliError::io("cannot read the image", &error))?;
    Ok(Some(data).filter(|data| !data.is_empty()))
}

struct Digest {
    bytes: u64,
    blake3: String,
    sha256: Option<String>,
}

struct Hashing {
    bytes: u64,
    blake3: blake3::Hasher,
    sha256: Option<Sha256Sum>,
}

impl Hashing {
    fn new(sha256: Option<Sha256Sum>) -> Self {
        Self {
            bytes: 0,
            blake3: blake3::Hasher::new(),
            sha256,
        }
    }

    async fn add(&mut self, data: &[u8]) -> Result<()> {
        self.bytes += data.len() as u64;
        self.blake3.update(data);
        match &mut self.sha256 {
            Some(sum) => sum.add(data).await,
            None => Ok(()),
        }
    }

    async fn finish(self) -> Result<Digest> {
        let sha256 = match self.sha256 {
            Some(sum) => Some(sum.finish().await?),
            None => None,
        };
        Ok(Digest {
            bytes: self.bytes,
            blake3: self.blake3.finalize().to_hex().to_string(),
            sha256,
        })
    }
}

/// The system's `sha256sum`, which every Linux has, while it reads from this process.
struct Sha256Sum(Child);

impl Sha256Sum {
    fn start() -> Result<Self> {
        let started = Command::new("sha256sum")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        started.map(Self).map_err(|error| sum_failed(&error))
    }

    async fn add(&mut self, data: &[u8]) -> Result<()> {
        match &mut self.0.stdin {
            Some(stdin) => stdin.write_all(data).await.map_err(|error| sum_failed(&error)),
            None => Ok(()),
        }
    }

    async fn finish(self) -> Result<String> {
        // This also closes its input.
        let output = self
            .0
            .wait_with_output()
            .await
            .map_err(|error| sum_failed(&error))?;
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.split_whitespace().next().unwrap_or_default().to_owned())
    }
}

fn sum_failed(error: &std::io::Error) -> CliError {
    CliError::io("cannot compute the SHA-256 digest by sha256sum", error)
}

fn check_sha256(expected: Option<&str>, digest: &Digest) -> Result<()> {
    match (expected, &digest.sha256) {
        (Some(expected), Some(found)) if found != expected => {
            let message =
                format!("the image has SHA-256 digest {found}, expected {expected}; nothing was imported");
            Err(CliError::new(Exit::Failed, "digest_mismatch", message))
        }
        _ => Ok(()),
    }
}

fn is_url(source: &str) -> bool {
    ["http://", "https://"]
        .iter()
        .any(|scheme| source.starts_with(scheme))
}

/// The image's name on the hosts.
fn name_of(args: &ImportArgs) -> Result<String> {
    let path = match is_url(&args.source) {
        true => args.source.split(['?', '#']).next().unwrap_or_default(),
        false => &args.source,
    };
    let last = path.rsplit('/').next().unwrap_or_default();
    let name = args.name.as_deref().unwrap_or(last);
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    if is_valid {
        return Ok(name.to_owned());
    }
    Err(CliError::usage(format!(
        "invalid image name \"{name}\", expected 1 to {NAME_BYTES_MAX} ASCII characters without / and spaces, not beginning with a dot; choose one by --name"
    )))
}

/// Waits until the hosts that have the image have told the controllers, so that the next command can use it. Returns what
/// they say about it, at `limit` at the latest.
pub async fn wait_until_reported(
    session: &Session,
    view: &ImageChangeView,
    blake3: &str,
    limit: Deadline,
) -> Result<Vec<v1::Image>> {
    let is_it = |image: &&v1::Image| image.name == view.name && (blake3.is_empty() || image.blake3 == blake3);
    let is_expected = |spec: &&v1::HostSpec| {
        let mut hosts = view.hosts.iter().filter(|on_host| on_host.reason.is_none());
        hosts.any(|on_host| on_host.host == spec.name)
    };
    let reports = |hosts: &[v1::Host]| -> Vec<Option<v1::Image>> {
        let specs = hosts.iter().filter_map(|host| host.spec.as_ref());
        let expected = specs.filter(is_expected);
        expected
            .map(|spec| spec.images.iter().find(is_it).cloned())
            .collect()
    };
    let status = |hosts: &Vec<v1::Host>| match reports(hosts).contains(&None) && !limit.has_passed() {
        true => WaitStatus::Pending(String::new()),
        false => WaitStatus::Done,
    };
    let wait = Wait::new(session.out, "the hosts to report the image", Deadline::never());
    let ask = async || session.client.hosts(RetryPolicy::default()).await;
    let hosts = wait.until(ask, status).await?;
    Ok(reports(&hosts).into_iter().flatten().collect())
}

/// Prints the result; an error if a host has failed.
fn finish(session: &Session, view: &ImageChangeView, done: &str) -> Result<()> {
    let sentence = view.sentence(done);
    if session.out.json() || !sentence.is_empty() {
        session.out.done(view, &sentence)?;
    }
    let failures = view.failures();
    let Some((_, first)) = failures.first() else {
        return Ok(());
    };
    let reasons: Vec<_> = failures
        .iter()
        .map(|(host, reason)| format!("{host}: {}", reason.message))
        .collect();
    // Another file of this name stays until the user decides.
    let is_refusal = |(_, reason): &(_, &ReasonView)| reason.code == Code::ImageUnusable.as_str();
    let hint = match failures.iter().all(is_refusal) {
        true => "",
        false => "; the same command completes it",
    };
    let message = format!("{} not {done} {}{hint}", view.name, reasons.join("; "));
    Err(CliError::new(Exit::Failed, &first.code, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(source: &str, name: Option<&str>) -> Option<String> {
        let args = ImportArgs {
            source: source.to_owned(),
            name: name.map(str::to_owned),
            sha256: None,
            replace: false,
            timeout: None,
        };
        name_of(&args).ok()
    }

    #[test]
    fn an_image_is_named_as_its_file_unless_told_otherwise() {
        assert_eq!(name("/tmp/a.raw", None).as_deref(), Some("a.raw"));
        assert_eq!(
            name("https://x.org/b/a.qcow2?v=1/2", None).as_deref(),
            Some("a.qcow2")
        );
        assert_eq!(name("/tmp/my disk", Some("disk")).as_deref(), Some("disk"));
        for source in ["/tmp/my disk", "https://x.org/", ".hidden"] {
            assert_eq!(name(source, None), None, "{source}");
        }
    }
}
