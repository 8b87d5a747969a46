//! The system under load: its address and credentials, its slot map, and the removal of keys.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use quorate::cli::status::ask::{AskError, Asker, Reply};
use quorate::client::Security;
use quorate_engine::slots::SLOT_COUNT;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::clients::resp::encode;

pub(super) struct Target {
    /// The base ports of the nodes; at least one.
    addresses: Vec<String>,
    login: Login,
    is_interrupted: Arc<AtomicBool>,
}

impl Target {
    pub(super) fn local(addresses: &[String]) -> Self {
        Self { addresses: addresses.to_vec(), login: Login::default(), is_interrupted: Arc::default() }
    }

    /// Checks the address and the credentials. From then on a signal only stops the load, so that the keys can be removed.
    /// A second Ctrl-C ends the process.
    pub(super) fn remote(address: &str, login: Login, prefix: &str) -> Result<Self> {
        let target = Self { login, ..Self::local(&[address.to_owned()]) };
        // No workload writes this key. A user who cannot delete must be refused before the first write.
        target.connect()?.ask(&[b"DEL", format!("{prefix}probe").as_bytes()])?;
        signal_hook::flag::register_conditional_default(SIGINT, Arc::clone(&target.is_interrupted))?;
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&target.is_interrupted))?;
        }
        Ok(target)
    }

    pub(super) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    pub(super) fn is_interrupted(&self) -> bool {
        // Relaxed: the flag publishes no other data.
        self.is_interrupted.load(Ordering::Relaxed)
    }

    pub(super) fn auth_request(&self) -> Option<Vec<u8>> {
        match (&self.login.user, self.login.password.as_deref()) {
            (Some(user), password) => Some(encode(&["AUTH", user, password.unwrap_or_default()])),
            (None, password) => Some(encode(&["AUTH", password?])),
        }
    }

    /// Returns the leader of each slot. A standalone server leads them all.
    pub(super) fn routes(&self) -> Result<Routes> {
        match self.connect()?.ask(&[b"CLUSTER", b"SLOTS"]) {
            Err(AskError::Refused { text, .. }) if text.contains("cluster support disabled") => {
                Ok(Routes::to(&self.addresses))
            }
            reply => Routes::parse(&reply?).context("CLUSTER SLOTS does not cover all slots; check quorate status"),
        }
    }

    /// Deletes keys by name, so that no other key is read or touched. Retries for long enough to outlast a failover.
    pub(super) fn delete(&self, mut keys: impl Iterator<Item = Vec<u8>>) -> Result<()> {
        let mut connection = None;
        loop {
            let batch: Vec<_> = keys.by_ref().take(DELETE_BATCH_LEN).collect();
            if batch.is_empty() {
                return Ok(());
            }
            let request: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain(batch.iter().map(Vec::as_slice)).collect();
            let start = Instant::now();
            connection = loop {
                let asker = connection.take().map_or_else(|| self.connect(), Ok);
                match asker.and_then(|mut asker| asker.ask(&request).map(|_| asker)) {
                    Err(_) if start.elapsed() < TIMEOUT => std::thread::sleep(RETRY_INTERVAL),
                    asker => break Some(asker?),
                }
            };
        }
    }

    pub(super) fn connect(&self) -> Result<Asker, AskError> {
        let security = self.login.user.iter().fold(Security::default(), Security::with_user);
        Asker::connect_with(&self.addresses[0], self.login.password.as_deref(), TIMEOUT, &security)
    }
}

#[derive(Clone, Default, clap::Args)]
pub(super) struct Login {
    /// User for --connect [default: default]
    #[arg(long, env = "QUORATE_USER", value_name = "NAME")]
    user: Option<String>,
    /// Password for --connect; prefer the variable, which the process list does not show
    #[arg(long, env = "QUORATE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

/// Where requests go.
pub(super) struct Routes {
    pub(super) addresses: Vec<String>,
    /// Indexes into `addresses`.
    pub(super) by_slot: Vec<u16>,
}

impl Routes {
    pub(super) fn to(addresses: &[String]) -> Self {
        Self { addresses: addresses.to_vec(), by_slot: vec![0; SLOT_COUNT.into()] }
    }

    fn parse(slots: &Reply) -> Option<Self> {
        let Reply::Array(ranges) = slots else { return None };
        let (mut addresses, mut by_slot) = (Vec::new(), vec![None; SLOT_COUNT.into()]);
        for range in ranges {
            let Reply::Array(range) = range else { return None };
            let [Reply::Int(first), Reply::Int(last), Reply::Array(leader), ..] = &range[..] else { return None };
            let [Reply::Bulk(host), Reply::Int(port), ..] = &leader[..] else { return None };
            let address = format!("{}:{port}", str::from_utf8(host).ok()?);
            let index = addresses.iter().position(|known| *known == address).unwrap_or_else(|| {
                addresses.push(address);
                addresses.len() - 1
            });
            by_slot
                .get_mut(usize::try_from(*first).ok()?..=usize::try_from(*last).ok()?)?
                .fill(u16::try_from(index).ok());
        }
        Some(Self { addresses, by_slot: by_slot.into_iter().collect::<Option<_>>()? })
    }
}

/// Longer than a node's request timeout, so that its error arrives first.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const DELETE_BATCH_LEN: usize = 500;
