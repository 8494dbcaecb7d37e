//! The version that the programs print, with the commit that they were built from, and the previous release.

#[doc(hidden)]
pub use git_version::git_version;

/// The previous release, which is the oldest whose programs may run beside this one. `deploy` repeats it for the packages.
pub const PREVIOUS: &str = "0.3.0";
/// The feature level that the controllers of that release support.
pub const PREVIOUS_LEVEL: u32 = 4;

/// Whether `version`, such as "0.2.0+f381987", is older than [`PREVIOUS`]. An unknown format is not.
pub fn is_too_old(version: &str) -> bool {
    let major_and_minor = |version: &str| {
        let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
        numbers.next().flatten().zip(numbers.next().flatten())
    };
    major_and_minor(version).is_some_and(|found| Some(found) < major_and_minor(PREVIOUS))
}

/// The calling program's version as a `&'static str`, such as `0.2.0+548c743`. Outside a Git checkout it has no commit.
///
/// Use it only in a program's own files: Cargo compiles the calling crate again after every commit.
#[macro_export]
macro_rules! program_version {
    () => {{
        static VERSION: ::std::sync::LazyLock<String> = ::std::sync::LazyLock::new(|| {
            let commit = $crate::version::git_version!(
                args = ["--always", "--abbrev=7", "--exclude=*"],
                fallback = ""
            );
            $crate::version::with_commit(env!("CARGO_PKG_VERSION"), commit)
        });
        VERSION.as_str()
    }};
}

/// Appends `commit` as SemVer build metadata, unless it is empty. The result is one word, which agents rely on when
/// they parse the VMM's version.
pub fn with_commit(release: &str, commit: &str) -> String {
    if commit.is_empty() {
        release.to_owned()
    } else {
        format!("{release}+{commit}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commit_is_appended_if_it_is_known() {
        assert_eq!(with_commit("0.2.0", "548c743"), "0.2.0+548c743");
        assert_eq!(with_commit("0.2.0", ""), "0.2.0");
    }

    #[test]
    fn only_versions_before_the_previous_release_are_too_old() {
        for version in ["0.1.0", "0.2.0+f381987", "0.2.9+f381987/0aff"] {
            assert!(is_too_old(version), "{version}");
        }
        for version in [
            PREVIOUS,
            "0.3.0+bd33f0e",
            "0.10.0",
            "1.0.0",
            "",
            "0.x",
            env!("CARGO_PKG_VERSION"),
        ] {
            assert!(!is_too_old(version), "{version}");
        }
    }
}
