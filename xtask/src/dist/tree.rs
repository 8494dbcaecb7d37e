//! The files of one package, collected in a folder and then packed by dpkg's tools.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{PRIVATE_DIR, source};
use crate::Outcome;
use crate::tool::{ask, command};

const ARCHITECTURE: &str = "amd64";

/// A package in the making. Its folder is removed when this is dropped, or else by the next run.
pub struct Tree {
    name: String,
    /// Laid out like a source package, as dpkg-shlibdeps expects.
    work: PathBuf,
    /// What becomes `/`.
    root: PathBuf,
    binaries: Vec<PathBuf>,
}

impl Tree {
    /// Begins a package in the folder `out`, an absolute path.
    pub fn new(out: &Path, name: &str) -> Outcome<Self> {
        let work = out.join(format!(".{name}.unpacked"));
        let _ = fs::remove_dir_all(&work);
        let tree = Self {
            name: name.to_owned(),
            root: work.join("debian").join(name),
            work,
            binaries: Vec::new(),
        };
        tree.folder("DEBIAN")?;
        tree.add("LICENSE", &format!("usr/share/doc/{name}/copyright"))?;
        tree.script("DEBIAN/preinst", &read(&source("deploy/debian/preinst"))?)?;
        Ok(tree)
    }

    /// Creates a folder of the package.
    pub fn folder(&self, path: &str) -> Outcome<PathBuf> {
        let folder = self.root.join(path);
        fs::create_dir_all(&folder).map_err(failed(&folder))?;
        Ok(folder)
    }

    /// Where a file of the package goes; creates its folder.
    pub fn place(&self, path: &str) -> Outcome<PathBuf> {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok(self.folder(folder)?.join(name))
    }

    /// Adds a file of the repository.
    pub fn add(&self, from: &str, to: &str) -> Outcome<()> {
        copy(&source(from), &self.place(to)?)
    }

    pub fn write(&self, to: &str, text: &str) -> Outcome<()> {
        let file = self.place(to)?;
        fs::write(&file, text).map_err(failed(&file))
    }

    /// Adds the licence notices of third-party code beside the package's own licence.
    pub fn notice(&self, subject: &str, text: &str) -> Outcome<()> {
        self.write(&format!("usr/share/doc/{}/copyright.{subject}", self.name), text)
    }

    pub fn script(&self, to: &str, text: &str) -> Outcome<()> {
        self.write(to, text)?;
        make_executable(&self.root.join(to))
    }

    /// Adds a program or a library. It keeps the names of its functions, for backtraces.
    pub fn binary(&mut self, from: &Path, to: &str) -> Outcome<()> {
        let file = self.place(to)?;
        ask(command("strip", &["--strip-debug", "-o"]).arg(&file).arg(from))?;
        make_executable(&file)?;
        self.binaries.push(file);
        Ok(())
    }

    /// Writes the .deb file; its path.
    pub fn pack(self, version: &str) -> Outcome<PathBuf> {
        let name = &self.name;
        self.run("gzip", &["-9", "--no-name", "--recursive", "usr/share/man"])?;
        let sums = self.run("find", &["usr", "-type", "f", "-exec", "md5sum", "{}", "+"])?;
        self.write("DEBIAN/md5sums", &sums)?;
        let size = self.run("du", &["-sk", "--apparent-size", "usr"])?;
        let size_kib = size.split_whitespace().next().unwrap_or("0");
        let own = read(&source(&format!("deploy/debian/{name}.control")))?;
        let own = own.replace("@LIBRARIES@", &self.libraries()?);
        let control = format!(
            "Package: {name}\nVersion: {version}\nArchitecture: {ARCHITECTURE}\nMaintainer: Drover project\n\
             Section: admin\nPriority: optional\nInstalled-Size: {size_kib}\n{own}"
        );
        self.write("DEBIAN/control", &control)?;
        // The same modes under any umask.
        self.run("chmod", &["-R", "u=rwX,go=rX,g-s", "."])?;
        let packed = self.work.join("packed.deb");
        ask(command("dpkg-deb", &["--root-owner-group", "--build"]).args([&self.root, &packed]))?;
        let file = self
            .work
            .with_file_name(format!("{name}_{version}_{ARCHITECTURE}.deb"));
        fs::rename(packed, &file).map_err(failed(&file))?;
        Ok(file)
    }

    /// The packages of the libraries that the binaries need, as a value of `Depends`.
    fn libraries(&self) -> Outcome<String> {
        self.write("../control", "")?;
        let private = format!("-l{}", self.root.join(PRIVATE_DIR).display());
        let mut tool = command("dpkg-shlibdeps", &["-O", &private]);
        let said = ask(tool.args(&self.binaries).current_dir(&self.work))?;
        let found = said.lines().find_map(|line| line.strip_prefix("shlibs:Depends="));
        let found =
            found.ok_or_else(|| format!("dpkg-shlibdeps found no libraries for {}: {said:?}", self.name))?;
        // It names the system's RocksDB even though the package has its own.
        let needed = found
            .split(", ")
            .filter(|package| !package.starts_with("librocksdb"));
        Ok(needed.collect::<Vec<_>>().join(", "))
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Outcome<String> {
        ask(command(program, arguments).current_dir(&self.root))
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.work);
    }
}

pub fn read(file: &Path) -> Outcome<String> {
    fs::read_to_string(file).map_err(failed(file))
}

/// Copies the content, not the mode.
pub fn copy(from: &Path, to: &Path) -> Outcome<()> {
    fs::write(to, fs::read(from).map_err(failed(from))?).map_err(failed(to))
}

fn make_executable(file: &Path) -> Outcome<()> {
    fs::set_permissions(file, fs::Permissions::from_mode(0o755)).map_err(failed(file))
}

pub fn failed(path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}
