//! Login, TLS and connection events of a NATS server.

use async_nats::{Client, ClientError, ConnectErrorKind, ConnectOptions, Event, ServerAddr, ServerError};
use tokio::sync::mpsc::{Receiver, channel};

use super::BrokerError;
use crate::connectors::login::{Login, variable};

/// Connects to `[SCHEME://][LOGIN@]HOST[:PORT]`. The client reconnects by itself; its troubles arrive on the channel.
pub(super) async fn connect(url: &str) -> Result<(Client, Receiver<BrokerError>), String> {
    let (scheme, authority) = url.split_once("://").unwrap_or(("nats", url));
    let (login, server) = Login::split(authority);
    // The library never sees the credentials as part of an address, which its errors may quote.
    let address: ServerAddr = format!("{scheme}://{server}").parse().map_err(|_| "invalid NATS server address")?;
    let base = ConnectOptions::new;
    let attempts = match Login::or_environment(login, "NATS") {
        Some(Login { user, password: Some(password) }) => vec![base().user_and_password(user, password)],
        // By convention a name alone is a token, but a server may also have users without a password.
        Some(Login { user, password: None }) => {
            vec![base().token(user.clone()), base().user_and_password(user, String::new())]
        }
        None => vec![variable("NATS_TOKEN").map_or_else(base, ConnectOptions::with_token)],
    };
    for options in attempts {
        let (sender, failures) = channel(FAILURES_MAX);
        let options = with_tls(options)?.event_callback(move |event| {
            // A full channel already reports an outage, and a refusal repeats.
            failure(&event).into_iter().for_each(|failure| _ = sender.try_send(failure));
            async {}
        });
        match options.connect(address.clone()).await {
            Ok(client) => return Ok((client, failures)),
            Err(error) if error.kind() == ConnectErrorKind::AuthorizationViolation => {}
            Err(error) => return Err(format!("cannot connect to the NATS server: {error}")),
        }
    }
    Err(LOGIN_REFUSED.to_owned())
}

/// Applies the TLS variables. Any of them makes TLS mandatory.
fn with_tls(mut options: ConnectOptions) -> Result<ConnectOptions, &'static str> {
    if let Some(path) = variable("NATS_CA") {
        options = options.add_root_certificates(path.into()).require_tls(true);
    }
    match (variable("NATS_CERT"), variable("NATS_KEY")) {
        (Some(cert), Some(key)) => Ok(options.add_client_certificate(cert.into(), key.into()).require_tls(true)),
        (None, None) => Ok(options),
        _ => Err("a client certificate needs both NATS_CERT and NATS_KEY"),
    }
}

fn failure(event: &Event) -> Option<BrokerError> {
    let refused = || Some(BrokerError::Fatal(LOGIN_REFUSED.to_owned()));
    match event {
        Event::ServerError(ServerError::AuthorizationViolation) => refused(),
        // A failed reconnect is only reported as text.
        Event::ClientError(ClientError::Other(text))
            if *text == ConnectErrorKind::AuthorizationViolation.to_string() =>
        {
            refused()
        }
        Event::Disconnected | Event::ClientError(_) | Event::ServerError(_) => Some(BrokerError::transient(event)),
        _ => None,
    }
}

const FAILURES_MAX: usize = 16;
const LOGIN_REFUSED: &str = "the NATS server refused the login (authorization violation); check the URL, or NATS_USER and \
                             NATS_PASSWORD, or NATS_TOKEN";
