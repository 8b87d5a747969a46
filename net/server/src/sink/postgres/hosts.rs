//! Tries the hosts of a URL in turn, each address for `connect_timeout`.
//!
//! The driver times only the TCP handshake, which the kernel completes for a server that hangs.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_postgres::config::{Host, LoadBalanceHosts};
use tokio_postgres::{Client, Config};

use super::{CONNECT_WITHIN, Error, connect::connect as connect_one};
use crate::io::random::random_id;
use crate::sink::ANSWER_WITHIN;

/// Returns a timeout for [`connect`] that lets it reach the last host.
pub(super) fn total_timeout(config: &Config) -> Duration {
    config.get_hosts().iter().skip(1).fold(ANSWER_WITHIN, |sum, _| sum.saturating_add(host_timeout(config)))
}

/// Completes once the server `own` answers no login and another accepts one. A server that is only slow keeps its transaction.
pub(super) async fn until_replaced(config: &Config, own: &Config) {
    loop {
        sleep(host_timeout(config)).await;
        // Boxed, because few transactions last this long.
        if Box::pin(connect(config, Some(own))).await.is_err() {
            continue;
        }
        match timeout(host_timeout(config), Box::pin(connect_one(own))).await {
            Ok(Ok(_)) => {}
            Ok(Err(Error::Client(error))) if error.as_db_error().is_some() => {}
            Ok(Err(_)) | Err(_) => return,
        }
    }
}

/// Returns a connection to any server but `except`, and the configuration that names only that server.
pub(super) async fn connect(config: &Config, except: Option<&Config>) -> Result<(Client, Config), Error> {
    let (hosts, ports, addresses) = (config.get_hosts(), config.get_ports(), config.get_hostaddrs());
    if ![0, 1, hosts.len()].contains(&ports.len()) || ![0, hosts.len()].contains(&addresses.len()) {
        // The driver names the mistake.
        return Ok((connect_one(config).await?, config.clone()));
    }
    let limit = host_timeout(config);
    let mut error = Error::ConnectTimeout(limit);
    for index in ordered(config, Vec::from_iter(0..hosts.len())) {
        let (host, port) = (&hosts[index], ports.get(index).or(ports.first()).copied().unwrap_or(5432));
        let candidates = match addresses.get(index) {
            Some(address) => vec![Some(*address)],
            None if hosts.len() == 1 => resolve(host).await,
            None => timeout(limit, resolve(host)).await.unwrap_or_default(),
        };
        for address in ordered(config, candidates) {
            let single = with_host(config, host, address, port);
            if except == Some(&single) {
                continue;
            }
            match timeout(limit, connect_one(&single)).await {
                Ok(Ok(client)) => return Ok((client, single)),
                Ok(Err(why)) => error = why,
                Err(_) => error = Error::ConnectTimeout(limit),
            }
        }
    }
    Err(error)
}

fn host_timeout(config: &Config) -> Duration {
    config.get_connect_timeout().copied().unwrap_or(CONNECT_WITHIN)
}

fn ordered<T>(config: &Config, mut items: Vec<T>) -> Vec<T> {
    if config.get_load_balance_hosts() == LoadBalanceHosts::Random {
        for last in 1..items.len() {
            let other = random_id().unwrap_or_default() % (last as u64 + 1);
            items.swap(last, usize::try_from(other).unwrap_or_default());
        }
    }
    items
}

/// `None` leaves a socket path or an unknown name to the driver.
async fn resolve(host: &Host) -> Vec<Option<IpAddr>> {
    let Host::Tcp(name) = host else { return vec![None] };
    let found = tokio::net::lookup_host((name.as_str(), 0_u16)).await;
    found.map_or_else(|_| vec![None], |found| found.map(|address| Some(address.ip())).collect())
}

/// Copies every option, because the driver cannot remove a host.
fn with_host(config: &Config, host: &Host, address: Option<IpAddr>, port: u16) -> Config {
    let mut single = Config::new();
    match host {
        Host::Tcp(name) => single.host(name.as_str()),
        Host::Unix(path) => single.host_path(path),
    };
    single
        .port(port)
        .ssl_mode(config.get_ssl_mode())
        .ssl_negotiation(config.get_ssl_negotiation())
        .channel_binding(config.get_channel_binding())
        .target_session_attrs(config.get_target_session_attrs())
        .keepalives(config.get_keepalives())
        .keepalives_idle(config.get_keepalives_idle());
    set(&mut single, address, Config::hostaddr);
    set(&mut single, config.get_user(), |it, user| it.user(user));
    set(&mut single, config.get_password(), |it, password| it.password(password));
    set(&mut single, config.get_dbname(), |it, name| it.dbname(name));
    set(&mut single, config.get_options(), |it, options| it.options(options));
    set(&mut single, config.get_application_name(), |it, name| it.application_name(name));
    set(&mut single, config.get_tcp_user_timeout().copied(), Config::tcp_user_timeout);
    set(&mut single, config.get_keepalives_interval(), Config::keepalives_interval);
    set(&mut single, config.get_keepalives_retries(), Config::keepalives_retries);
    single
}

fn set<T>(config: &mut Config, value: Option<T>, setter: fn(&mut Config, T) -> &mut Config) {
    if let Some(value) = value {
        setter(config, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_host_keeps_the_options() {
        let options = "user=u password=p dbname=d options=o application_name=n sslmode=require sslnegotiation=direct \
            channel_binding=require target_session_attrs=read-write tcp_user_timeout=3 keepalives=0 keepalives_idle=4 \
            keepalives_interval=5 keepalives_retries=6";
        let parse = |hosts: &str| format!("{hosts} {options}").parse::<Config>().unwrap();
        let both = parse("host=a,b port=1,2");
        assert_eq!(with_host(&both, &both.get_hosts()[1], None, 2), parse("host=b port=2"));
    }
}
