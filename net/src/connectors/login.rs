//! Broker credentials, from a URL or the environment.

use percent_encoding::percent_decode_str;

/// A user name, or a token if there is no password. It has no `Debug`, so that it cannot be logged.
pub(super) struct Login {
    pub(super) user: String,
    pub(super) password: Option<String>,
}

impl Login {
    /// Splits `[USER[:PASSWORD]@]SERVER`.
    pub(super) fn split(authority: &str) -> (Option<Self>, &str) {
        let Some((login, server)) = authority.rsplit_once('@') else { return (None, authority) };
        let plain = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, password) = login.split_once(':').map_or((login, None), |(user, password)| (user, Some(password)));
        (Some(Self { user: plain(user), password: password.map(plain) }), server)
    }

    /// Completes the login of a URL from the variables `PREFIX_USER` and `PREFIX_PASSWORD`.
    pub(super) fn or_environment(login: Option<Self>, prefix: &str) -> Option<Self> {
        let (user, password) = login.map_or((None, None), |login| (Some(login.user), login.password));
        let user = user.or_else(|| variable(&format!("{prefix}_USER")))?;
        Some(Self { user, password: password.or_else(|| variable(&format!("{prefix}_PASSWORD"))) })
    }
}

pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
