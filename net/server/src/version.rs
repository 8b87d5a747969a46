//! The version and commit of this build.

/// The version of this build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit of this build, with `+changes` if files were modified. `QUORATE_COMMIT` overrides it at build time.
pub const COMMIT: &str = match option_env!("BUILT_FROM_COMMIT") {
    Some(commit) => commit,
    None => "unknown",
};
