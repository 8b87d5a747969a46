//! Checks `listen.standalone` against the other settings.

use super::Config;
use super::check::{may_share, own_listeners};
use super::error::{ConfigError, Conflict, Problem};
use super::keys::{Key, KeyId};
use super::value::Value;

pub(super) fn check(config: &Config, errors: &mut Vec<ConfigError>) {
    let mut refuse = |origin, conflict| errors.push(ConfigError { origin, problem: Problem::Conflict(conflict) });
    let is_set = |id| config.entries.contains_key(&id);
    if let Some((_, at)) = config.value(KeyId::ListenAdvertiseStandalone)
        && !is_set(KeyId::ListenStandalone)
    {
        let (key, needed) =
            (Key::of(KeyId::ListenAdvertiseStandalone).full_name(), Key::of(KeyId::ListenStandalone).full_name());
        refuse(at, Conflict::Requires { key, needed });
    }
    let Some((Value::Address(address), at)) = config.value(KeyId::ListenStandalone) else { return };
    let (ip, port) = (address.ip(), address.port());
    let http = match config.value(KeyId::ListenHttp) {
        Some((Value::Address(http), _)) => Some(("http", http.ip(), http.port(), http.port())),
        _ => None,
    };
    let others = own_listeners(config).into_iter().map(|own| (own.kind.name(), own.address.ip(), own.first, own.last));
    for (listener, other_ip, first, last) in others.chain(http) {
        if may_share(ip, other_ip) && (first..=last).contains(&port) {
            refuse(at.clone(), Conflict::StandaloneOverlap { port, listener, first, last });
        }
    }
    if !ip.is_loopback()
        && !is_set(KeyId::Requirepass)
        && matches!(config.value(KeyId::Insecure), Some((Value::Flag(false), _)))
    {
        refuse(at, Conflict::StandaloneUnprotected { address: address.to_string() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    fn build(listen: &str) -> Result<Settings, String> {
        let text = format!("[cluster]\nreplicas = 1\n[node]\nid = 1\ncpus = 2\n[listen]\n{listen}");
        Config::from_text("a.toml", &text).build().map_err(|errors| errors.to_string())
    }

    #[test]
    fn the_listener_is_opt_in_and_needs_a_password_beyond_loopback() {
        assert_eq!(build("").unwrap().standalone(), None);
        let open = "standalone = '0.0.0.0:6379'\n[security]\n";
        assert!(build(open).unwrap_err().contains("`listen.standalone` = 0.0.0.0:6379 can be reached"));
        for remedy in ["requirepass = 'a password'", "insecure = true"] {
            assert_eq!(build(&format!("{open}{remedy}")).unwrap().standalone(), "0.0.0.0:6379".parse().ok());
        }
    }

    #[test]
    fn the_port_of_another_listener_is_refused() {
        let at = |port: u16| build(&format!("http = '127.0.0.1:8080'\nstandalone = '127.0.0.1:{port}'"));
        for (port, listener) in [(7400, "resp"), (7402, "resp"), (7601, "peer"), (7700, "admin"), (8080, "http")] {
            assert!(at(port).unwrap_err().contains(&format!("which `listen.{listener}` uses")), "{port}");
        }
        assert!(at(7403).is_ok());
    }

    #[test]
    fn an_advertised_address_needs_the_listener() {
        let error = build("advertise_standalone = 'db1:6379'").unwrap_err();
        assert!(error.contains("but `listen.standalone` is not"), "{error}");
    }
}
