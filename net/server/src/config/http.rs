//! `listen.http` and `[http]`: the listener for browsers.

use std::net::{IpAddr, SocketAddr};

use super::error::{ConfigError, Conflict, Problem};
use super::keys::KeyId;
use super::value::{Value, cut};
use super::{Config, Entries, lookup};

#[derive(Clone, Debug)]
pub struct HttpSettings {
    pub address: SocketAddr,
    pub(crate) readers_max: usize,
    /// Whether the operator has chosen that anyone who reaches a node without a password may read all keys.
    pub(crate) allows_anonymous: bool,
    origins: Vec<String>,
}

impl HttpSettings {
    pub(super) fn of(entries: &Entries) -> Option<Self> {
        let value = |key| lookup(entries, key).map(|(value, _)| value);
        let (Value::Address(address), Value::Count(readers_max)) =
            (value(KeyId::ListenHttp)?, value(KeyId::HttpReadersMax)?)
        else {
            return None;
        };
        let origins = if let Some(Value::Patterns(origins)) = value(KeyId::HttpOrigins) { origins } else { Vec::new() };
        let allows_anonymous = value(KeyId::HttpAnonymous) == Some(Value::Flag(true));
        Some(Self { address, readers_max: usize::try_from(readers_max).ok()?, allows_anonymous, origins })
    }

    pub(crate) fn allows_origin(&self, origin: &str) -> bool {
        self.origins.iter().any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(origin))
    }

    /// Whether a `Host` header is no foreign site's name for a loopback listener.
    pub(crate) fn allows_host(&self, host: &str) -> bool {
        let name = host_name(host);
        let is_listed = |origin: &String| {
            origin.split_once("://").is_none_or(|(_, allowed)| host_name(allowed).eq_ignore_ascii_case(name))
        };
        !self.address.ip().is_loopback()
            || name.eq_ignore_ascii_case("localhost")
            || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || self.origins.iter().any(is_listed)
    }
}

fn host_name(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name)
}

/// Whether `text` is `*`, or could be equal to the `Origin` header of a browser.
pub fn is_origin(text: &str) -> bool {
    let is_site = |(scheme, host): (&str, &str)| {
        let has_default_port =
            matches!((scheme, host.rsplit_once(':')), ("http", Some((_, "80"))) | ("https", Some((_, "443"))));
        let is_plain = |part: &str| {
            !part.is_empty() && part.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._:[]".contains(&it))
        };
        is_plain(scheme) && is_plain(host) && !has_default_port
    };
    text == "*" || text.split_once("://").is_some_and(is_site)
}

pub(super) fn check(config: &Config, errors: &mut Vec<ConfigError>) {
    let mut refuse = |origin, conflict| errors.push(ConfigError { origin, problem: Problem::Conflict(conflict) });
    if let Some((Value::Address(address), at)) = config.value(KeyId::ListenHttp)
        && !address.ip().is_loopback()
        && !config.entries.contains_key(&KeyId::Requirepass)
        && matches!(config.value(KeyId::Insecure), Some((Value::Flag(false), _)))
    {
        refuse(at, Conflict::HttpUnprotected { address: address.to_string() });
    }
    if let Some((Value::Patterns(origins), at)) = config.value(KeyId::HttpOrigins) {
        for origin in origins.iter().filter(|origin| !is_origin(origin)) {
            // It may be a URL with a password.
            refuse(at.clone(), Conflict::HttpOrigin { found: cut(origin.rsplit('@').next().unwrap_or_default()) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(text: &str) -> Result<Option<HttpSettings>, String> {
        let config = Config::from_text("a.toml", &format!("[cluster]\nreplicas = 1\n[node]\nid = 1\n{text}"));
        config.build().map(|settings| settings.http()).map_err(|errors| errors.to_string())
    }

    #[test]
    fn the_listener_is_opt_in_and_needs_a_password_beyond_loopback() {
        assert!(build("").unwrap().is_none());
        let open = "[listen]\nhttp = '0.0.0.0:8080'\n";
        assert!(build(open).unwrap_err().contains("anyone could read all keys"));
        assert!(build(&format!("{open}[security]\nrequirepass = 'a password'")).unwrap().is_some());
    }

    #[test]
    fn an_origin_that_no_browser_would_send_is_refused() {
        for origin in
            ["example.com", "https://example.com/", "https://*.example.com", "https://example.com:443", "null"]
        {
            assert!(
                build(&format!("[http]\norigins = ['{origin}']")).unwrap_err().contains("as a browser sends"),
                "{origin}"
            );
        }
        assert!(["*", "http://[::1]:8000", "https://a.example"].into_iter().all(is_origin));
    }
}
