//! A package on this machine: an OVA, or a descriptor with the files in its folder.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use crate::archive::{Extent, IS_XVA, Members, is_xva, read_members};
use crate::descriptor::{Choice, read_definition};
use crate::error::{Error, Result, listed, quoted, refuse};
use crate::files::paths_of;
use crate::machine::{Definition, FileRef, Machine};
use crate::manifest::{Manifest, Verifier};
use crate::xml::TEXT_BYTES_MAX;

/// The offset of the signature in a tar header.
const TAR_MAGIC_AT: usize = 257;
/// Signatures of files that may contain a package, with the command that unpacks each.
const PACKED: [(&[u8], &str); 4] = [
    (b"\x1f\x8b", "tar -xzf"),
    (b"\xfd7zXZ", "tar -xJf"),
    (b"\x28\xb5\x2f\xfd", "tar --zstd -xf"),
    (b"PK\x03\x04", "unzip"),
];

/// A file of a package.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its path relative to the descriptor.
    pub name: String,
    /// The file itself, or its archive.
    pub path: PathBuf,
    /// Where its content is in `path`.
    pub extent: Extent,
}

impl Member {
    /// Opens `path` at the content's first byte. The caller must stop after `extent.bytes`.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn open(&self) -> Result<File> {
        let mut file = File::open(&self.path).map_err(io_error(&self.path))?;
        let sought = file.seek(SeekFrom::Start(self.extent.offset));
        sought.map_err(io_error(&self.path))?;
        Ok(file)
    }

    /// The content of a descriptor or a manifest.
    fn read_text(&self) -> Result<Vec<u8>> {
        let bytes = self.extent.bytes;
        if bytes > TEXT_BYTES_MAX {
            refuse!(
                "{} has {bytes} bytes, but a descriptor or manifest at most {TEXT_BYTES_MAX}; for a disk image, use `ctl image import`",
                quoted(&self.name)
            );
        }
        let mut text = Vec::new();
        let read = self.open()?.take(bytes).read_to_end(&mut text);
        read.map_err(io_error(&self.path))?;
        Ok(text)
    }
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::Io(path.to_owned(), error)
}

/// Where the files beside the descriptor are.
#[derive(Debug)]
enum Location {
    Folder(PathBuf),
    /// The archive, and its members by their paths relative to the descriptor.
    Archive(PathBuf, Members),
}

impl Location {
    /// The file with this path, which must not lead out of the package.
    fn find(&self, name: &str) -> Result<Option<Member>> {
        let found = match self {
            Self::Archive(path, members) => match members.get(name) {
                Some(extent) => Some((path.clone(), only(name, *extent)?)),
                None => None,
            },
            Self::Folder(folder) => find_in_folder(folder, name)?,
        };
        let name = name.to_owned();
        Ok(found.map(|(path, extent)| Member { name, path, extent }))
    }

    /// The manifest of the descriptor with this stem, in any letter case. A folder may hold other packages, so only in an
    /// archive does a manifest of any name count.
    fn find_manifest(&self, stem: &str) -> Result<Option<Member>> {
        let names: Vec<String> = match self {
            Self::Archive(_, members) => match with_ending(members, ".mf")[..] {
                [name] => return self.find(name),
                _ => members.keys().cloned().collect(),
            },
            // In a folder that cannot be listed, only the exact names are found.
            Self::Folder(folder) => (fs::read_dir(Path::new(".").join(folder)).into_iter().flatten())
                .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
                .collect(),
        };
        for stem in [stem, without_copy_number(stem)] {
            let exact = format!("{stem}.mf");
            let similar = names
                .iter()
                .filter(|name| name.eq_ignore_ascii_case(&exact))
                .min();
            for name in [Some(&exact), similar].into_iter().flatten() {
                if let Some(member) = self.find(name)? {
                    return Ok(Some(member));
                }
            }
        }
        Ok(None)
    }

    /// The members of an archive that none of these references means, without those that have no content of the VM.
    fn other_members(&self, hrefs: &[String]) -> Vec<&str> {
        let Self::Archive(_, members) = self else {
            return Vec::new();
        };
        let paths = hrefs.iter().filter_map(|href| paths_of(href).ok());
        let meant: BTreeSet<String> = paths.flatten().collect();
        let mut others = with_ending(members, "");
        others.retain(|path| {
            let lower = path.to_ascii_lowercase();
            let is_metadata = [".ovf", ".mf", ".cert"]
                .iter()
                .any(|ending| lower.ends_with(ending));
            !is_metadata && *path != "pad" && !meant.contains(*path)
        });
        others
    }
}

/// The extent of a member that is needed, so that its path must be unique.
fn only(path: &str, extent: Option<Extent>) -> Result<Extent> {
    match extent {
        Some(extent) => Ok(extent),
        None => refuse!("the archive has {} twice; pack it again", quoted(path)),
    }
}

/// The stem without the number that a browser adds to a repeated download, as in `shop (1)` or `shop(1)`.
fn without_copy_number(stem: &str) -> &str {
    match stem.strip_suffix(')').and_then(|rest| rest.rsplit_once('(')) {
        Some((original, number)) if number.parse::<u32>().is_ok() => original.trim_end(),
        _ => stem,
    }
}

/// A package that somebody else has packed could link to any file of this machine, so no link is followed.
fn find_in_folder(folder: &Path, name: &str) -> Result<Option<(PathBuf, Extent)>> {
    let (mut path, mut bytes) = (folder.to_owned(), None);
    for part in name.split('/') {
        path.push(part);
        let metadata = match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            metadata => metadata.map_err(io_error(&path))?,
        };
        if !metadata.is_file() && !metadata.is_dir() {
            let name = quoted(name);
            refuse!("{name} is a link or a special file; put the file itself beside the descriptor");
        }
        bytes = metadata.is_file().then_some(metadata.len());
    }
    Ok(bytes.map(|bytes| (path, Extent { offset: 0, bytes })))
}

/// A package whose descriptor has been read, and compared with the manifest if there is one.
#[derive(Debug)]
pub struct Package {
    location: Location,
    descriptor: Vec<u8>,
    manifest: Manifest,
    is_signed: bool,
}

impl Package {
    /// Opens an OVA or a descriptor.
    ///
    /// # Errors
    /// It is neither, is damaged, or cannot be read.
    pub fn open(path: &Path) -> Result<Self> {
        Self::read(locate(path)?)
    }

    /// Opens a tar archive whose name tells nothing, such as the unpacked copy of a compressed OVA.
    ///
    /// # Errors
    /// It is damaged, or cannot be read.
    pub fn open_archive(path: &Path) -> Result<Self> {
        Self::read(locate_in_archive(path)?)
    }

    fn read((location, descriptor): (Location, Member)) -> Result<Self> {
        let stem = descriptor
            .name
            .rsplit_once('.')
            .map_or(&*descriptor.name, |(stem, _)| stem);
        let manifest = match location.find_manifest(stem)? {
            Some(member) => Manifest::parse(&member.read_text()?)?,
            None => Manifest::default(),
        };
        let text = descriptor.read_text()?;
        let original = descriptor.name.replacen(stem, without_copy_number(stem), 1);
        if let Some(mut verifier) = manifest.verifier(&[descriptor.name.clone(), original]) {
            verifier.update(&text);
            verifier.finish()?;
        }
        Ok(Self {
            is_signed: location.find(&format!("{stem}.cert"))?.is_some(),
            location,
            descriptor: text,
            manifest,
        })
    }

    /// Like [`Package::definition`], for only the hardware.
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub fn machine(&self, choice: Choice<'_>) -> Result<Machine> {
        self.definition(choice).map(|vm| vm.machine)
    }

    /// See [`read_definition`].
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub fn definition(&self, choice: Choice<'_>) -> Result<Definition> {
        let mut vm = read_definition(&self.descriptor, choice)?;
        let others = self.location.other_members(&vm.hrefs);
        if !others.is_empty() {
            let line = format!("files that the descriptor does not name: {}", listed(others));
            vm.machine.ignored.push(line);
        }
        if self.is_signed {
            vm.machine
                .ignored
                .push("signature, which is not checked".to_owned());
        }
        Ok(vm)
    }

    /// The file that the descriptor refers to, and its check if the manifest has a digest for it.
    ///
    /// # Errors
    /// The file is missing, or is a link.
    pub fn member(&self, file: &FileRef) -> Result<(Member, Option<Verifier>)> {
        let paths = paths_of(&file.href)?;
        for path in &paths {
            if let Some(member) = self.location.find(path)? {
                return Ok((member, self.manifest.verifier(&paths)));
            }
        }
        let name = quoted(&file.href);
        match self.location {
            Location::Folder(_) => refuse!("file {name} is missing; put it beside the descriptor"),
            Location::Archive(..) => {
                refuse!("the archive lacks {name}; copy it again, or export the VM again")
            }
        }
    }
}

/// The package's files and its descriptor. The content tells an archive, because downloads often get other names.
fn locate(path: &Path) -> Result<(Location, Member)> {
    let (shown, failed) = (path.display(), io_error(path));
    let metadata = fs::metadata(path).map_err(&failed)?;
    if !metadata.is_file() {
        refuse!("{shown} is not a regular file, expected FILE.ova or FILE.ovf");
    }
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(512).read_to_end(&mut head));
    read.map_err(&failed)?;
    let ends_in = |ending: &str| {
        path.extension()
            .is_some_and(|own| own.eq_ignore_ascii_case(ending))
    };
    let text = drover_text::decode_lossy(&head).trim_start().to_ascii_lowercase();
    if text.starts_with("<!doctype html") || text.starts_with("<html") {
        refuse!("{shown} is a web page; download the OVA or OVF again, from its direct link");
    }
    let packed = PACKED.iter().find(|(magic, _)| head.starts_with(magic));
    if is_xva(&head) || (packed.is_some() && ends_in("xva")) {
        refuse!("{IS_XVA}");
    }
    if let Some((_, command)) = packed {
        refuse!("{shown} is compressed; unpack it with `{command}` and import the .ovf or .ova file in it");
    }
    let has_magic = head
        .get(TAR_MAGIC_AT..)
        .is_some_and(|rest| rest.starts_with(b"ustar"));
    if has_magic || ends_in("ova") {
        return locate_in_archive(path);
    }
    let descriptor = Member {
        name: path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        path: path.to_owned(),
        extent: Extent {
            offset: 0,
            bytes: metadata.len(),
        },
    };
    let folder = path.parent().unwrap_or(Path::new("")).to_owned();
    Ok((Location::Folder(folder), descriptor))
}

fn locate_in_archive(path: &Path) -> Result<(Location, Member)> {
    let file = File::open(path).map_err(io_error(path))?;
    let bytes = file.metadata().map_err(io_error(path))?.len();
    let members = read_members(file, bytes)?;
    let descriptors = with_ending(&members, ".ovf");
    let [descriptor] = descriptors[..] else {
        refuse!(
            "the archive must have one descriptor (.ovf), but has: {}; unpack it with `tar -xf` to see its files",
            listed(descriptors)
        );
    };
    let (folder, name) = descriptor.split_at(descriptor.rfind('/').map_or(0, |at| at + 1));
    let beside =
        |(path, extent): (&String, &Option<Extent>)| Some((path.strip_prefix(folder)?.to_owned(), *extent));
    let location = Location::Archive(path.to_owned(), members.iter().filter_map(beside).collect());
    let descriptor = Member {
        name: name.to_owned(),
        path: path.to_owned(),
        extent: only(descriptor, members[descriptor])?,
    };
    Ok((location, descriptor))
}

/// The members with this ending, without the metadata that macOS packs as `._NAME`.
fn with_ending<'a>(members: &'a Members, ending: &str) -> Vec<&'a str> {
    let is_wanted = |path: &&str| {
        let name = path.rsplit('/').next().unwrap_or_default();
        !name.starts_with("._") && name.to_ascii_lowercase().ends_with(ending)
    };
    members.keys().map(String::as_str).filter(is_wanted).collect()
}
