//! The licence notices of the third-party code in a package, collected from the sources that Cargo and npm have downloaded.
//!
//! Cargo resolves features for the whole workspace, so a list may name a crate that only tests enable, but lacks none.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::source;
use super::tree::{failed, read};
use crate::tool::{ROOT, ask};
use crate::{Outcome, artifacts, setup, web};

const TARGET: &str = "x86_64-unknown-linux-gnu";
/// How the names of files with notices begin, in lower case.
const NOTICE_NAMES: [&str; 6] = [
    "license",
    "licence",
    "unlicense",
    "copying",
    "copyright",
    "notice",
];
const PREFACE: &str = "\
The programs of this package contain the Rust standard library (MIT OR Apache-2.0) and the crates below.
The file `copyright` in this folder has the text of the Apache License, Version 2.0.
";

/// The workspace's crates and all that they depend on, as `cargo metadata` describes them.
pub struct Dependencies {
    metadata: Value,
}

impl Dependencies {
    pub fn of_workspace() -> Outcome<Self> {
        // Not `$CARGO`, which is a stub in tests so that they wait for no build. This command takes no lock of a build.
        let mut cargo = Command::new(env!("CARGO"));
        cargo
            .args([
                "metadata",
                "--locked",
                "--format-version",
                "1",
                "--filter-platform",
                TARGET,
            ])
            .args(artifacts::plain_features())
            .current_dir(ROOT);
        let metadata =
            serde_json::from_str(&ask(&mut cargo)?).map_err(|error| format!("cargo metadata: {error}"))?;
        Ok(Self { metadata })
    }

    /// A list of the third-party crates that the workspace's crates `roots` link, and then each distinct notice once.
    pub fn notices(&self, roots: &[&str]) -> Outcome<String> {
        let mut page = format!("{PREFACE}\n");
        let mut owners: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for package in self.linked(roots)? {
            let [name, version, licence, repository] =
                ["name", "version", "license", "repository"].map(|key| text(&package[key]));
            page += format!("{name} {version} ({licence}) {repository}").trim_end();
            page.push('\n');
            for notice in self.notices_of(package)? {
                owners.entry(notice).or_default().insert(name);
            }
        }
        for (notice, names) in owners {
            page += &format!("\n==== {}\n\n{notice}\n", Vec::from_iter(names).join(", "));
        }
        Ok(page)
    }

    /// The third-party crates below `roots`, by name. Procedural macros, build scripts and tests put no code into a program.
    fn linked(&self, roots: &[&str]) -> Outcome<Vec<&Value>> {
        let packages = by_id(&self.metadata["packages"]);
        let nodes = by_id(&self.metadata["resolve"]["nodes"]);
        let id_of = |root: &&str| {
            let found = packages.iter().find(|(_, package)| package["name"] == *root);
            found
                .map(|(id, _)| *id)
                .ok_or_else(|| format!("crate {root} not found"))
        };
        let mut open = roots.iter().map(id_of).collect::<Outcome<Vec<_>>>()?;
        let mut found = BTreeMap::new();
        while let Some(id) = open.pop() {
            let (Some(&package), Some(node)) = (packages.get(id), nodes.get(id)) else {
                return Err(format!("cargo metadata does not describe {id}"));
            };
            let is_macro = items(&package["targets"]).any(|target| target["kind"][0] == "proc-macro");
            if is_macro || found.insert((text(&package["name"]), id), package).is_some() {
                continue;
            }
            let is_linked = |edge: &&Value| items(&edge["dep_kinds"]).any(|usage| usage["kind"].is_null());
            open.extend(
                items(&node["deps"])
                    .filter(is_linked)
                    .map(|edge| text(&edge["pkg"])),
            );
        }
        Ok(found
            .into_values()
            .filter(|package| !package["source"].is_null())
            .collect())
    }

    /// Some crates are published without their repository's licence file. Another crate from that repository may have it.
    fn notices_of(&self, package: &Value) -> Outcome<Vec<String>> {
        // Only RocksDB's sources in this crate have notices, and a program that links the system's library has none of that code.
        if package["name"] == "librocksdb-sys" && setup::rocksdb_feature().is_none() {
            return Ok(Vec::new());
        }
        let repository = &package["repository"];
        let is_sibling = |other: &&Value| {
            repository.is_string()
                && other["repository"] == *repository
                && other["license"] == package["license"]
        };
        let siblings = items(&self.metadata["packages"]).filter(is_sibling);
        for candidate in [package].into_iter().chain(siblings) {
            let mut notices = Vec::new();
            if let Some(folder) = Path::new(text(&candidate["manifest_path"])).parent() {
                collect(folder, &mut notices)?;
            }
            if !notices.is_empty() {
                return Ok(notices);
            }
        }
        let (name, licence) = (text(&package["name"]), text(&package["license"]));
        // The package has this text, which names no copyright holder.
        if licence.split(" OR ").any(|choice| choice == "Apache-2.0") {
            return Ok(Vec::new());
        }
        Err(format!(
            "crate {name} has no file with the notice of its licence {licence:?}; use a version that has one"
        ))
    }
}

/// The notices of the npm packages in the web console, which its build collects.
pub fn of_console() -> Outcome<String> {
    let file = source("controller/web/dist/licenses.txt");
    if !file.exists() {
        web::build()?;
    }
    read(&file)
}

/// Adds the notices in `folder` and below, where crates keep the code that they bundle.
fn collect(folder: &Path, notices: &mut Vec<String>) -> Outcome<()> {
    for entry in fs::read_dir(folder).map_err(failed(folder))? {
        let entry = entry.map_err(failed(folder))?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().to_lowercase());
        if entry.file_type().map_err(failed(&path))?.is_dir() {
            if !name.starts_with('.') {
                collect(&path, notices)?;
            }
        } else if NOTICE_NAMES.iter().any(|start| name.starts_with(start)) && !name.ends_with(".rs") {
            let content = fs::read(&path).map_err(failed(&path))?;
            notices.push(String::from_utf8_lossy(&content).trim_end().to_owned());
        }
    }
    Ok(())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn by_id(list: &Value) -> BTreeMap<&str, &Value> {
    items(list).map(|item| (text(&item["id"]), item)).collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The notices of a program with one dependency, which has this licence and these files.
    fn notices_with(licence: &str, files: &[(&str, &str)]) -> Outcome<String> {
        let folder = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let file = folder.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, content).unwrap();
        }
        let metadata = json!({
            "packages": [
                {"id": "a", "name": "program"},
                {"id": "b", "name": "library", "version": "1.0.0", "source": "registry", "license": licence,
                 "manifest_path": folder.path().join("Cargo.toml")},
            ],
            "resolve": {"nodes": [{"id": "a", "deps": [{"pkg": "b", "dep_kinds": [{"kind": null}]}]}, {"id": "b"}]},
        });
        Dependencies { metadata }.notices(&["program"])
    }

    #[test]
    fn notices_of_bundled_code_are_included_and_equal_ones_merged() {
        let files = [
            ("LICENSE-MIT", "by Ada"),
            ("c/COPYING", "by Bob"),
            ("d/NOTICE", "by Ada\n"),
            ("src/license.rs", "by mistake"),
        ];
        let page = notices_with("MIT", &files).unwrap();
        let expected = "library 1.0.0 (MIT)\n\n==== library\n\nby Ada\n\n==== library\n\nby Bob\n";
        assert!(page.ends_with(expected), "{page}");
    }

    #[test]
    fn a_missing_notice_is_an_error_unless_the_apache_licence_applies() {
        assert!(notices_with("MIT OR Apache-2.0", &[]).is_ok());
        assert!(notices_with("MIT", &[]).unwrap_err().contains("crate library"));
    }

    #[test]
    fn each_package_lists_the_crates_that_its_programs_link() {
        use crate::dist::{AGENT_CRATES, CONTROLLER_CRATES, CTL_CRATES};

        let dependencies = Dependencies::of_workspace().unwrap();
        for (roots, linked) in [
            (CTL_CRATES, "clap"),
            (CONTROLLER_CRATES, "openraft"),
            (AGENT_CRATES, "kvm-ioctls"),
        ] {
            let page = dependencies.notices(roots).unwrap();
            let lists = |name: &str| page.contains(&format!("\n{name} "));
            assert!(lists(linked) && lists("tokio"), "{roots:?}");
            assert!(
                !lists("proptest") && !lists("serde_derive") && !lists("drover-proto"),
                "{roots:?}"
            );
            assert!(page.contains("Tokio Contributors"), "{roots:?}");
        }
    }
}
