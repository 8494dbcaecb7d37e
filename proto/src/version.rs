//! The version that the programs print, with the commit that they were built from.

#[doc(hidden)]
pub use git_version::git_version;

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
}
