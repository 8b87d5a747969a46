//! Parses and prints PostgreSQL URLs. No part of a password reaches an error or the printed form.

use std::fmt;
use std::net::Ipv6Addr;
use std::os::unix::ffi::OsStrExt as _;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, Host, LoadBalanceHosts, SslMode, SslNegotiation, TargetSessionAttrs};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Parses what follows `postgresql://`. Without `sslmode`, the connection is encrypted if the server allows it, as in libpq.
pub(super) fn parse(url: &str) -> Result<Config, String> {
    // The driver ends the credentials at the first `@`, and would take the rest of a password for a host.
    let (credentials, rest) = url.split_at(url.find('@').map_or(0, |at| at + 1));
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    if location.contains('@') || credentials.contains("password=") {
        return Err(String::from("it has an unescaped '@'; write it as %40"));
    }
    let mut options = vec!["sslmode=prefer"];
    for option in query.split('&').filter(|option| !option.is_empty()) {
        let decoded = percent_decode_str(option).decode_utf8_lossy();
        match decoded.split_once('=').ok_or("an option has no value; write NAME=VALUE")? {
            // Here `require` verifies both the certificate and the host name.
            ("sslmode", "verify-full") => options.push("sslmode=require"),
            ("sslmode", "allow" | "verify-ca") => {
                return Err(String::from("this sslmode is not supported; use disable, prefer, require or verify-full"));
            }
            ("sslrootcert", _) => {
                return Err(String::from("sslrootcert is not supported; name the file in the variable SSL_CERT_FILE"));
            }
            _ => options.push(option),
        }
    }
    let url = format!("postgresql://{credentials}{location}?{}", options.join("&"));
    let config: Config =
        url.parse().map_err(|error: tokio_postgres::Error| match std::error::Error::source(&error) {
            // The driver quotes an unknown option, which may be the tail of a password.
            Some(why) if !query.contains('@') && !query.contains("password=") => why.to_string(),
            _ => String::from("it has an unknown or invalid option; percent-encode special characters in the password"),
        })?;
    if config.get_hosts().is_empty() {
        return Err(String::from("it names no host"));
    }
    Ok(config)
}

/// Writes a URL that [`parse`] reads as the same configuration, less the password.
pub(super) fn write(config: &Config, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let (hosts, ports) = (config.get_hosts(), config.get_ports());
    let hosts = hosts.iter().enumerate().map(|(index, host)| {
        let host = match host {
            Host::Tcp(name) if name.parse::<Ipv6Addr>().is_ok() => format!("[{name}]"),
            Host::Tcp(name) => encoded(name),
            Host::Unix(path) => encoded(path.as_os_str().as_bytes()),
        };
        // A single port applies to all hosts.
        format!("{host}:{}", ports.get(index).or(ports.first()).unwrap_or(&5432))
    });
    let hosts = hosts.collect::<Vec<_>>().join(",");
    let user = config.get_user().map_or_else(String::new, |user| encoded(user) + "@");
    write!(f, "postgresql://{user}{hosts}/{}", encoded(config.get_dbname().unwrap_or_default()))?;
    for (index, (name, value)) in options(config).enumerate() {
        write!(f, "{}{name}={}", if index == 0 { '?' } else { '&' }, encoded(value))?;
    }
    Ok(())
}

/// Returns the options that differ from their defaults.
fn options(config: &Config) -> impl Iterator<Item = (&'static str, String)> {
    let words = [
        ("sslmode", "disable", config.get_ssl_mode() == SslMode::Disable),
        ("sslmode", "require", config.get_ssl_mode() == SslMode::Require),
        ("sslnegotiation", "direct", config.get_ssl_negotiation() == SslNegotiation::Direct),
        ("channel_binding", "disable", config.get_channel_binding() == ChannelBinding::Disable),
        ("channel_binding", "require", config.get_channel_binding() == ChannelBinding::Require),
        ("target_session_attrs", "read-write", config.get_target_session_attrs() == TargetSessionAttrs::ReadWrite),
        ("target_session_attrs", "read-only", config.get_target_session_attrs() == TargetSessionAttrs::ReadOnly),
        ("load_balance_hosts", "random", config.get_load_balance_hosts() == LoadBalanceHosts::Random),
        ("keepalives", "0", !config.get_keepalives()),
    ];
    let idle = Some(config.get_keepalives_idle()).filter(|idle| *idle != Config::new().get_keepalives_idle());
    let values = [
        ("options", config.get_options().map(str::to_owned)),
        ("application_name", config.get_application_name().map(str::to_owned)),
        ("connect_timeout", config.get_connect_timeout().map(|time| time.as_secs().to_string())),
        ("tcp_user_timeout", config.get_tcp_user_timeout().map(|time| time.as_millis().to_string())),
        ("keepalives_idle", idle.map(|time| time.as_secs().to_string())),
        ("keepalives_interval", config.get_keepalives_interval().map(|time| time.as_secs().to_string())),
        ("keepalives_retries", config.get_keepalives_retries().map(|count| count.to_string())),
    ];
    let words = words.into_iter().filter(|(.., is_set)| *is_set).map(|(name, word, _)| (name, word.to_owned()));
    let addresses = config.get_hostaddrs().iter().map(|address| ("hostaddr", address.to_string()));
    words.chain(values.into_iter().filter_map(|(name, value)| Some((name, value?)))).chain(addresses)
}

fn encoded(bytes: impl AsRef<[u8]>) -> String {
    percent_encode(bytes.as_ref(), RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use crate::config::DatabaseAddress;

    #[test]
    fn the_printed_url_is_equivalent() {
        for url in [
            "db/x",
            "db/x?sslmode=disable",
            "a%40b@[::1]:5433,db/x%2Fy?sslmode=verify-full&channel_binding=require&sslnegotiation=direct",
            "%2Fvar%2Frun%2Fpostgresql/x?sslmode=prefer&options=-c%20search_path%3Dx&application_name=y",
            "/x?host=/tmp&port=5433&user=a&target_session_attrs=read-write&load_balance_hosts=random",
            "a,b/x?hostaddr=127.0.0.1,::1&connect_timeout=3&tcp_user_timeout=1500",
            "db/x?keepalives=0&keepalives_idle=5&keepalives_interval=6&keepalives_retries=7",
        ] {
            let address = DatabaseAddress::parse(&format!("postgresql://{url}")).unwrap();
            assert_eq!(DatabaseAddress::parse(&address.to_string()), Ok(address), "{url}");
        }
    }

    #[test]
    fn no_part_of_an_unescaped_password_is_shown() {
        let marks = ["", "@", "/", "?", ":", "&", "=", "#", ",", "%"];
        for password in marks.iter().flat_map(|one| marks.map(|two| format!("hunter{one}hunter{two}hunter"))) {
            for url in [format!("a:{password}@db/x?sslmode=require"), format!("db:1/x?password={password}")] {
                let parsed = DatabaseAddress::parse(&format!("postgresql://{url}"));
                let shown = parsed.map_or_else(|why| why, |address| address.to_string());
                assert!(!shown.contains("hunter"), "{url}: {shown}");
            }
        }
    }
}
