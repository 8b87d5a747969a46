//! Broker URLs.
//!
//! No message quotes any part of a URL: an unescaped `/` or `@` moves pieces of a password into the host or the path.

use super::Origin;
use crate::connectors::kafka;
use crate::connectors::login::Login;

/// Parses the origin argument of `quorate ingest`.
pub(crate) fn parse_origin(text: &str) -> Result<Origin, &'static str> {
    if text == "-" {
        return Ok(Origin::Lines);
    } else if text.starts_with("kafka") {
        return kafka::Address::parse(text).map(Origin::Kafka);
    }
    let (scheme, rest) = text.split_once("://").ok_or(EXPECTED)?;
    let (authority, path) = rest.split_once('/').filter(|(_, path)| !path.is_empty()).ok_or(EXPECTED)?;
    let (_, server) = Login::split(authority);
    let port = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
    let (host, port) = port.map_or((server, Ok(MQTT_PORT)), |(host, port)| (host, port.parse()));
    let port = port.ok().filter(|_| !host.is_empty() && !host.contains(['?', '#'])).ok_or(EXPECTED)?;
    match scheme {
        "nats" | "tls" | "mqtt" if has_options(path) => Err(
            "URL options are not supported; use tls:// for NATS over TLS, and the environment for credentials (see --help)",
        ),
        "nats" | "tls" if !path.contains('/') => Ok(Origin::Nats(format!("{scheme}://{authority}"), path.to_owned())),
        "mqtt" if rumqttc::valid_filter(path) => {
            let login = &authority[..authority.len() - server.len()];
            Ok(Origin::Mqtt(format!("{login}{host}"), port, path.to_owned()))
        }
        "mqtt" => Err("invalid MQTT topic filter; + must be a whole level, and # the whole last level"),
        "mqtts" | "ssl" => Err("MQTT over TLS is not supported; use mqtt:// through a TLS tunnel or a local bridge"),
        _ => Err(EXPECTED),
    }
}

/// Whether a path ends in connection options. A `?` alone is legal in topics and stream names.
fn has_options(path: &str) -> bool {
    let query = path.split_once('?').map_or_else(String::new, |(_, query)| query.to_ascii_lowercase());
    ["tls", "ssl", "cert", "cafile", "ca=", "secure", "verify", "user", "pass", "token"]
        .iter()
        .any(|word| query.contains(word))
}

const MQTT_PORT: u16 = 1883;
const EXPECTED: &str = "invalid origin; expected nats://HOST[:PORT]/STREAM, tls://HOST[:PORT]/STREAM, \
                        mqtt://HOST[:PORT]/TOPIC, kafka://HOST[:PORT]/TOPIC or -, \
                        with special characters in credentials percent-encoded";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_names_a_server_and_what_to_read() {
        for server in ["nats://127.0.0.1:4222", "tls://me:secret@hub"] {
            let origin = parse_origin(&format!("{server}/SCORES"));
            assert!(matches!(origin, Ok(Origin::Nats(found, stream)) if found == server && stream == "SCORES"));
        }
        for (server, host, port) in
            [("hub:99", "hub", 99), ("[::1]", "[::1]", 1883), ("me:p@ss@hub", "me:p@ss@hub", 1883)]
        {
            let origin = parse_origin(&format!("mqtt://{server}/line/+/alarm"));
            let Ok(Origin::Mqtt(found_host, found_port, filter)) = origin else { panic!("{server}") };
            assert_eq!((&*found_host, found_port, &*filter), (host, port, "line/+/alarm"));
        }
        for wrong in
            ["", "nats://hub", "nats:///x", "mqtt://hub:x/t", "http://hub/x", "mqtts://hub/t", "mqtt://hub/#/t"]
        {
            assert!(parse_origin(wrong).is_err(), "{wrong}");
        }
    }
}
