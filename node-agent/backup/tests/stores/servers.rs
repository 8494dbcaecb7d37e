//! Starts test servers: rclone, SeaweedFS, proxies that inject failures, and a server with scripted responses.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, Janitor, require, reserved_addr};
use drover_http::{Client, Proxies};
use drover_proto::v1::StoreAccess;
use hyper::Request;
use hyper::body::Bytes;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use tempfile::TempDir;

use crate::common::{SECRET, USER, access};

/// A command whose process the kernel kills when the calling thread ends, so that it does not outlive a killed test.
pub fn tied(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(program);
    command
}

/// A test server process and its data folder. The process is killed on drop.
pub struct Server {
    child: Child,
    pub addr: SocketAddr,
    folder: TempDir,
    /// Removes the sockets that the server creates outside of its folder.
    janitor: Option<Janitor>,
}

impl Server {
    fn start(command: &mut Command, addr: SocketAddr, folder: TempDir) -> Self {
        let log = File::create(folder.path().join("log")).expect("a log file");
        command
            .env_clear()
            .env("HOME", folder.path())
            .env("TMPDIR", folder.path())
            .current_dir(folder.path());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let child = command.spawn().expect("the server starts");
        let mut server = Self {
            child,
            addr,
            folder,
            janitor: None,
        };
        server.wait_until(|| TcpStream::connect(addr).is_ok());
        server
    }

    fn wait_until(&mut self, is_ready: impl Fn() -> bool) {
        let start = Instant::now();
        while !is_ready() {
            let runs = matches!(self.child.try_wait(), Ok(None));
            let log = self.folder.path().join("log");
            assert!(
                runs && start.elapsed() < Duration::from_secs(120),
                "{}",
                fs::read_to_string(log).unwrap_or_default()
            );
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Starts `rclone serve restic` with extra `options`. Returns the server and its store settings.
    pub fn rest(options: &[&str]) -> (Self, StoreAccess) {
        Self::rest_in(Path::new("data"), options)
    }

    /// Like [`Self::rest`], with the store in the folder `team` of `data`.
    pub fn rest_in(data: &Path, options: &[&str]) -> (Self, StoreAccess) {
        let (addr, folder) = (reserved_addr(), tempfile::tempdir().expect("a folder"));
        let mut command = tied(on_path("rclone").expect("rclone is installed"));
        command
            .args(["serve", "restic", "--user", USER, "--pass", SECRET])
            .arg(data);
        command.arg(format!("--addr={addr}")).args(options);
        (
            Self::start(&mut command, addr, folder),
            access(&format!("rest:http://{addr}/team")),
        )
    }

    /// Starts `rclone serve s3`, with the store in the folder `team` of `data`.
    pub fn rclone_s3(data: &Path, options: &[&str]) -> (Self, StoreAccess) {
        let (addr, folder) = (reserved_addr(), tempfile::tempdir().expect("a folder"));
        fs::create_dir_all(data.join("team")).expect("a bucket");
        let installed = on_path("rclone").filter(|rclone| {
            let help = Command::new(rclone).args(["serve", "--help"]).output();
            help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains(" s3 "))
        });
        let mut command = tied(installed.unwrap_or_else(|| from_conda("rclone", "rclone")));
        command.args(["serve", "s3"]).arg(data).args(options);
        command.args([format!("--auth-key={USER},{SECRET}"), format!("--addr={addr}")]);
        (
            Self::start(&mut command, addr, folder),
            access(&format!("s3:http://{addr}/team")),
        )
    }

    /// Starts SeaweedFS with the bucket `vms`. Returns the server and its store settings.
    pub fn s3(object_lock_days: u32) -> (Self, StoreAccess) {
        let (addr, folder) = (reserved_addr(), tempfile::tempdir().expect("a folder"));
        let identities = serde_json::json!({"identities": [{
            "name": "test",
            "credentials": [{"accessKey": USER, "secretKey": SECRET}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        fs::write(folder.path().join("s3.json"), identities.to_string()).expect("a file");
        let mut command = tied(on_path("weed").unwrap_or_else(|| from_conda("seaweedfs", "weed")));
        command.args([
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
        ]);
        command.args([
            "-master.peers=none",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=100",
            "-volume.minFreeSpace=1MiB",
        ]);
        command.args([
            "-s3",
            "-s3.config=s3.json",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ]);
        command.arg(format!("-s3.port={}", addr.port()));
        // Record the sockets for cleanup, because SeaweedFS always creates them in `/tmp`.
        let socket = |service: &str, port: u16| format!("/tmp/seaweedfs-{service}-grpc-{port}.sock");
        let mut sockets = vec![socket("s3", addr.port())];
        for option in [
            "master.port",
            "master.port.grpc",
            "volume.port",
            "volume.port.grpc",
            "filer.port",
            "filer.port.grpc",
            "s3.port.grpc",
        ] {
            let port = reserved_addr().port();
            command.arg(format!("-{option}={port}"));
            sockets.extend(option.split_once('.').map(|(service, _)| socket(service, port)));
        }
        let janitor = Janitor::start(sockets).expect("sh starts");
        let mut server = Self::start(&mut command, addr, folder);
        server.janitor = Some(janitor);
        server.wait_until(|| create_bucket(addr, object_lock_days > 0));
        let mut store = access(&format!("s3:http://{addr}/vms/site"));
        store.store.get_or_insert_default().object_lock_days = object_lock_days;
        (server, store)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        drop(self.janitor.take());
    }
}

pub fn on_path(program: &str) -> Option<PathBuf> {
    let folders = std::env::var_os("PATH")?;
    std::env::split_paths(&folders)
        .map(|folder| folder.join(program))
        .find(|file| file.is_file())
}

/// A program of a conda-forge package, which is installed into the target folder, once.
fn from_conda(package: &str, program: &str) -> PathBuf {
    let prefix = Path::new(env!("CARGO_TARGET_TMPDIR")).join(package);
    fs::create_dir_all(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let lock = File::create(prefix.with_extension("lock")).expect("a lock file");
    lock.lock().expect("a lock");
    let complete = prefix.join("complete");
    if !complete.exists() {
        let _ = fs::remove_dir_all(&prefix);
        let mut install = Command::new("micromamba");
        install
            .args(["create", "-y", "-q", "-c", "conda-forge", "-p"])
            .arg(&prefix)
            .arg(package);
        assert!(
            install.status().is_ok_and(|status| status.success()),
            "{install:?}"
        );
        fs::write(complete, "").expect("a file");
    }
    prefix.join("bin").join(program)
}

fn bucket(addr: SocketAddr) -> (Bucket, Credentials) {
    let endpoint = format!("http://{addr}").parse().expect("a URL");
    let bucket = Bucket::new(endpoint, UrlStyle::Path, "vms", "us-east-1").expect("a bucket");
    (bucket, Credentials::new(USER, SECRET))
}

/// Sends an S3 request, and returns the response body on success.
fn send<'a, A: S3Action<'a>>(mut action: A, headers: &[(&'static str, &'static str)]) -> Option<String> {
    let mut request = Request::builder().method(A::METHOD.to_str());
    for (name, value) in headers {
        action.headers_mut().insert(*name, *value);
        request = request.header(*name, *value);
    }
    let request = request.body(Bytes::new()).expect("a request");
    let client = Client {
        tls: None,
        proxies: Proxies::default(),
    };
    let url = action.sign(Duration::from_secs(600));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let answer = runtime
        .block_on(client.fetch(&url, request, 1 << 20, Duration::from_secs(60)))
        .ok()?;
    answer
        .status()
        .is_success()
        .then(|| String::from_utf8_lossy(answer.body()).into_owned())
}

pub fn create_bucket(addr: SocketAddr, has_object_lock: bool) -> bool {
    let (bucket, credentials) = bucket(addr);
    let headers = [("x-amz-bucket-object-lock-enabled", "true")];
    send(
        bucket.create_bucket(&credentials),
        &headers[..usize::from(has_object_lock)],
    )
    .is_some()
}

/// The hours until the Object Lock of a file in the store ends; `None` if it has none.
pub fn locked_hours(server: &Server, path: &str) -> Option<i64> {
    let (bucket, credentials) = bucket(server.addr);
    let key = format!("site/{path}");
    let mut action = bucket.get_object(Some(&credentials), &key);
    action.query_mut().insert("retention", "");
    let answer = send(action, &[])?;
    let (date, _) = answer.split_once("<RetainUntilDate>")?.1.split_once('<')?;
    let until: jiff::Timestamp = date.parse().ok()?;
    Some((until.as_second() - jiff::Timestamp::now().as_second()) / 3600)
}

/// Starts a proxy that answers its first connections with `statuses` and forwards the rest. Also returns a connection counter.
pub fn throttle(server: SocketAddr, statuses: &'static [u16]) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let addr = listener.local_addr().expect("an address");
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = connections.clone();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let status = statuses.get(counter.fetch_add(1, Ordering::Relaxed));
            thread::spawn(move || match status {
                Some(status) => refuse(&client, *status),
                None => forward(&client, &TcpStream::connect(server)?),
            });
        }
    });
    (addr, connections)
}

/// Starts a proxy that passes the head of each request to `rule`. It sends the response that this returns, or forwards the request.
pub fn intercept(
    server: SocketAddr,
    rule: impl Fn(&str) -> Option<String> + Send + Sync + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (addr, rule) = (listener.local_addr().expect("an address"), Arc::new(rule));
    thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let rule = rule.clone();
            thread::spawn(move || -> io::Result<()> {
                let (mut head, mut byte) = (String::new(), [0]);
                while !head.ends_with("\r\n\r\n") {
                    client.read_exact(&mut byte)?;
                    head.push(char::from(byte[0]));
                }
                if let Some(response) = rule(&head) {
                    client.write_all(response.as_bytes())?;
                    client.shutdown(Shutdown::Write)?;
                    return io::copy(&mut client, &mut io::sink()).map(drop);
                }
                let mut server = TcpStream::connect(server)?;
                server.write_all(head.replacen("\r\n", "\r\nConnection: close\r\n", 1).as_bytes())?;
                forward(&client, &server)
            });
        }
    });
    addr
}

fn refuse(mut client: &TcpStream, status: u16) -> io::Result<()> {
    client.peek(&mut [0])?;
    let body = "<Error><Code>SlowDown</Code></Error>";
    let answer = format!(
        "HTTP/1.1 {status} Busy\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    client.write_all(answer.as_bytes())?;
    io::copy(&mut client, &mut io::sink()).map(drop)
}

fn forward(client: &TcpStream, server: &TcpStream) -> io::Result<()> {
    let pass = |mut from: &TcpStream, mut to: &TcpStream| {
        to.set_nodelay(true)?;
        io::copy(&mut from, &mut to)?;
        to.shutdown(Shutdown::Write)
    };
    thread::scope(|scope| {
        scope.spawn(|| pass(server, client));
        pass(client, server)
    })
}

/// A server for requests without a body. `answer` gets the request's first line, and returns the status and the body.
pub fn scripted(answer: impl Fn(&str) -> (u16, String) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let addr = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let Some((status, body)) = head.first().map(|line| answer(line)) else {
                continue;
            };
            let bytes = body.len();
            let _ = write!(
                client,
                "HTTP/1.1 {status} Scripted\r\nConnection: close\r\nContent-Length: {bytes}\r\n\r\n{body}"
            );
        }
    });
    addr
}

#[test]
fn a_server_that_is_not_dropped_ends_with_its_test() {
    if require(&[Capability::Rclone]) {
        let (mut server, _) = thread::spawn(|| Server::rest(&[])).join().unwrap();
        assert_eq!(server.child.wait().unwrap().signal(), Some(libc::SIGKILL));
    }
}
