//! A stock kernel of the distribution with its modules: from its package, unpacked into a cache folder and never installed, else
//! the one that this machine has installed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Error;
use crate::command::{output, text};
use crate::packages::{entries, unpacked};

/// Packages that depend on the newest kernel for virtual machines: Debian's and Ubuntu's.
const NEWEST: [&str; 2] = ["linux-image-cloud-amd64", "linux-image-virtual"];

/// A kernel.
#[derive(Clone, Debug)]
pub struct Kernel {
    /// The bzImage.
    pub image: PathBuf,
    /// Files of modules by the modules' names, which have no hyphens.
    files: BTreeMap<String, PathBuf>,
    /// Names of what is built into the kernel.
    built_in: Vec<String>,
}

/// A module as it is loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Module {
    /// Its name.
    pub name: String,
    /// The ELF file, uncompressed.
    pub content: Vec<u8>,
}

/// Where a package has its modules: since Debian 13, and before.
const MODULES: [&str; 2] = ["usr/lib/modules", "lib/modules"];

impl Kernel {
    /// The kernel in `cache`, fetched first if it is not there.
    ///
    /// # Errors
    /// Neither apt nor this machine has one.
    pub fn get(cache: &Path) -> Result<Self, Error> {
        match unpacked(cache, "kernel", newest_packages) {
            Ok(root) => Self::in_root(&root),
            Err(why) => Self::installed().ok_or_else(|| Error::NoKernel { why: why.to_string() }),
        }
    }

    /// The newest of an unpacked package.
    fn in_root(root: &Path) -> Result<Self, Error> {
        let image = entries(&root.join("boot"))?
            .into_iter()
            .find(|path| file_name(path).starts_with("vmlinuz-"))
            .ok_or_else(|| Error::NoKernel {
                why: format!("{}: no boot/vmlinuz-*", root.display()),
            })?;
        let release = file_name(&image).replacen("vmlinuz-", "", 1);
        let folders = MODULES.map(|folder| root.join(folder).join(&release));
        let modules = folders.iter().find(|folder| folder.exists());
        Self::new(image, modules.unwrap_or(&folders[0]))
    }

    /// The kernel that runs here, where it has KVM for AMD's processors and may be read.
    fn installed() -> Option<Self> {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").ok()?;
        let modules = Path::new("/lib/modules").join(release.trim());
        let images = [
            modules.join("vmlinuz"),
            Path::new("/boot").join(format!("vmlinuz-{}", release.trim())),
        ];
        let image = images.into_iter().find(|image| fs::File::open(image).is_ok())?;
        Self::new(image, &modules)
            .ok()
            .filter(|kernel| kernel.files.contains_key("kvm_amd"))
    }

    fn new(image: PathBuf, modules: &Path) -> Result<Self, Error> {
        let mut files = BTreeMap::new();
        add_files(&modules.join("kernel"), &mut files)?;
        let built_in = modules.join("modules.builtin");
        let built_in = fs::read_to_string(&built_in).map_err(Error::io(&built_in))?;
        Ok(Self {
            image,
            files,
            built_in: built_in
                .lines()
                .filter_map(|line| module_name(Path::new(line)))
                .collect(),
        })
    }

    /// The modules of these names with all that they need, in loading order; without what is built in.
    ///
    /// # Errors
    /// The kernel has no module of that name, or it cannot be read.
    pub fn modules(&self, names: &[&str]) -> Result<Vec<Module>, Error> {
        let mut found = Vec::new();
        for name in names {
            self.add(&name.replace('-', "_"), &mut found)?;
        }
        Ok(found)
    }

    fn add(&self, name: &str, found: &mut Vec<Module>) -> Result<(), Error> {
        if found.iter().any(|module| module.name == name) {
            return Ok(());
        }
        let Some(file) = self.files.get(name) else {
            if self.built_in.iter().any(|built_in| built_in == name) {
                return Ok(());
            }
            return Err(Error::NoModule {
                name: name.to_owned(),
                kernel: file_name(&self.image),
            });
        };
        let content = read_module(file)?;
        for needed in needed_by(&content) {
            self.add(&needed.replace('-', "_"), found)?;
        }
        found.push(Module {
            name: name.to_owned(),
            content,
        });
        Ok(())
    }
}

/// The package of the newest kernel, and that of its modules where they have one of their own.
fn newest_packages() -> Result<Vec<String>, Error> {
    let mut why = None;
    for newest in NEWEST {
        match kernel_packages(newest) {
            Ok(packages) if !packages.is_empty() => return Ok(packages),
            Ok(_) => {}
            Err(error) => why = Some(error),
        }
    }
    Err(why.unwrap_or_else(|| Error::NoKernel {
        why: "apt knows no kernel: run `apt-get update`".to_owned(),
    }))
}

fn kernel_packages(newest: &str) -> Result<Vec<String>, Error> {
    let mut packages: Vec<String> = Vec::new();
    let mut next = vec![newest.to_owned()];
    while let Some(package) = next.pop() {
        let depends = text(Command::new("apt-cache").args(["depends", "--important", &package]))?;
        for depends in kernel_dependencies(&depends) {
            if !packages.contains(&depends) {
                packages.push(depends.clone());
                next.push(depends);
            }
        }
    }
    Ok(packages)
}

/// Of what `apt-cache depends` prints, the kernel and its modules.
fn kernel_dependencies(depends: &str) -> Vec<String> {
    depends
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Depends: "))
        .filter(|package| package.starts_with("linux-image-") || package.starts_with("linux-modules-"))
        .map(str::to_owned)
        .collect()
}

fn add_files(folder: &Path, files: &mut BTreeMap<String, PathBuf>) -> Result<(), Error> {
    for path in entries(folder)? {
        if path.is_dir() {
            add_files(&path, files)?;
        } else if let Some(name) = module_name(&path) {
            files.insert(name, path);
        }
    }
    Ok(())
}

/// `virtio_rng` for `…/virtio-rng.ko.xz`.
fn module_name(path: &Path) -> Option<String> {
    let file = path.file_name()?.to_str()?;
    let (name, ending) = file.split_once(".ko")?;
    matches!(ending, "" | ".xz" | ".zst" | ".gz").then(|| name.replace('-', "_"))
}

fn read_module(file: &Path) -> Result<Vec<u8>, Error> {
    let decompressor = match file.extension().and_then(|ending| ending.to_str()) {
        Some("xz") => "xz",
        Some("zst") => "zstd",
        Some("gz") => "gzip",
        _ => return fs::read(file).map_err(Error::io(file)),
    };
    output(Command::new(decompressor).arg("-dcq").arg(file))
}

/// The modules that a module says it needs: `depends=a,b` among the strings of its section `.modinfo`.
fn needed_by(content: &[u8]) -> Vec<String> {
    const KEY: &[u8] = b"\0depends=";
    let Some(at) = content.windows(KEY.len()).position(|window| window == KEY) else {
        return Vec::new();
    };
    let value = &content[at + KEY.len()..];
    let end = value.iter().position(|&byte| byte == 0).unwrap_or(value.len());
    String::from_utf8_lossy(&value[..end])
        .split(',')
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A kernel in a folder, whose module `b` needs `a-one`, which is compressed.
    fn kernel(root: &Path) -> Kernel {
        kernel_with(root, MODULES[0])
    }

    fn kernel_with(root: &Path, modules: &str) -> Kernel {
        let modules = root.join(modules).join("6.1-test");
        fs::create_dir_all(modules.join("kernel/net")).unwrap();
        fs::create_dir_all(root.join("boot")).unwrap();
        fs::write(root.join("boot/vmlinuz-6.1-test"), "").unwrap();
        fs::write(modules.join("modules.builtin"), "kernel/fs/ext4/ext4.ko\n").unwrap();
        fs::write(modules.join("kernel/net/a-one.ko"), "ELF\0name=a_one\0depends=\0").unwrap();
        text(Command::new("gzip").arg(modules.join("kernel/net/a-one.ko"))).unwrap();
        fs::write(modules.join("kernel/b.ko"), "ELF\0depends=a-one,ext4\0name=b\0").unwrap();
        Kernel::in_root(root).unwrap()
    }

    #[test]
    fn modules_come_after_all_that_they_need() {
        for folder in MODULES {
            let root = tempfile::tempdir().unwrap();
            let kernel = kernel_with(root.path(), folder);
            let modules = kernel.modules(&["b", "a-one", "ext4"]).unwrap();
            let names: Vec<_> = modules.iter().map(|module| module.name.as_str()).collect();
            assert_eq!(names, ["a_one", "b"]);
            assert!(modules[0].content.starts_with(b"ELF"), "it is uncompressed");
        }
    }

    #[test]
    fn a_module_that_the_kernel_lacks_is_named() {
        let root = tempfile::tempdir().unwrap();
        let error = kernel(root.path()).modules(&["kvm-amd"]).unwrap_err().to_string();
        assert!(
            error.contains("kvm_amd") && error.contains("vmlinuz-6.1-test"),
            "{error}"
        );
    }

    #[test]
    fn the_kernels_own_packages_are_told_from_its_other_dependencies() {
        let depends = "linux-image-virtual\n  Depends: linux-image-6.8.0-1-generic\n  PreDepends: x\n  Depends: kmod\n\
                       \x20 Depends: linux-modules-6.8.0-1-generic\n";
        assert_eq!(
            kernel_dependencies(depends),
            ["linux-image-6.8.0-1-generic", "linux-modules-6.8.0-1-generic"]
        );
    }
}
