//! Keeps passwords out of errors that quote a misplaced argument.

use std::ffi::OsString;

/// The parts of the command line that may hold a password: whatever follows `://` in a URL with a login or options.
pub(super) struct Secrets(Vec<String>);

impl Secrets {
    pub(super) fn of(arguments: &[OsString]) -> Self {
        let secret = |argument: &OsString| {
            let argument = argument.to_string_lossy();
            let (_, rest) = argument.split_once("://")?;
            rest.contains(['@', '?']).then(|| format!("://{rest}"))
        };
        let mut secrets: Vec<String> = arguments.iter().filter_map(secret).collect();
        // Longest first, because one may be a prefix of another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        Self(secrets)
    }

    /// Returns `text` without them.
    pub(super) fn hide(&self, text: &str) -> String {
        self.0.iter().fold(text.to_owned(), |text, secret| text.replace(secret, "://(hidden)"))
    }
}

/// Whether an address is a URL or has a login. Such an address must be refused without being quoted or resolved.
pub(super) fn may_hold_password(address: &str) -> bool {
    !address.starts_with("unix:") && !address.starts_with("shm:") && (address.contains("://") || address.contains('@'))
}

/// The error for an address that [`may_hold_password`].
pub(super) const NOT_AN_ADDRESS: &str =
    "--connect takes an address, not a URL or a login; use HOST:PORT, and put the password in QUORATE_PASSWORD";
