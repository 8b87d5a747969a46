//! The system under load: its address and credentials, its slot map, and the removal of keys.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use quorate::cli::resp_client::{AskError, Asker, Reply};
use quorate::client::{ClientOptions, Security, TlsError, polling};
use quorate_engine::slots::SLOT_COUNT;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::clients::connection::Connection;
use crate::clients::resp::call_on;
use crate::systems::quorum::OPEN_LOOP_WINDOW;

pub(crate) struct Target {
    /// The base ports of the nodes; at least one.
    addresses: Vec<String>,
    login: Login,
    /// Begins every key that is written to a remote cluster.
    prefix: String,
    /// Whether [`Self::instance`] may exist.
    has_instance: bool,
    is_interrupted: Arc<AtomicBool>,
}

impl Target {
    pub(crate) fn local(addresses: &[String]) -> Self {
        Self {
            addresses: addresses.to_vec(),
            login: Login::default(),
            prefix: String::new(),
            has_instance: false,
            is_interrupted: Arc::default(),
        }
    }

    /// Checks the address and the credentials. From then on a signal only stops the load, so that the keys can be removed.
    /// A second Ctrl-C ends the process.
    pub(crate) fn remote(address: &str, login: Login) -> Result<Self> {
        let prefix = format!("quorate-perf:{:012x}:", quorate::local_cluster::random_number() >> 16);
        let target = Self { login, prefix: prefix.clone(), ..Self::local(&[address.to_owned()]) };
        // No workload writes this key. A user who cannot delete must be refused before the first write.
        target.connect()?.ask(&[b"DEL", format!("{prefix}probe").as_bytes()])?;
        signal_hook::flag::register_conditional_default(SIGINT, Arc::clone(&target.is_interrupted))?;
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&target.is_interrupted))?;
        }
        eprintln!("writing keys that begin with {prefix}");
        Ok(target)
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the key for an instance of a machine.
    pub(crate) fn instance(&self) -> String {
        format!("{}machine", self.prefix)
    }

    /// Checks that the user may delete that instance, and has [`Self::clean_up`] do so.
    pub(crate) fn reserve_instance(&mut self) -> Result<()> {
        self.connect()?.ask(&[b"MACHINE.DEL", self.instance().as_bytes()])?;
        self.has_instance = true;
        Ok(())
    }

    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    pub(crate) fn is_interrupted(&self) -> bool {
        // Relaxed: the flag publishes no other data.
        self.is_interrupted.load(Ordering::Relaxed)
    }

    /// Connects to a RESP listener and logs in.
    pub(crate) fn open(&self, address: &str) -> Result<Connection> {
        let context = || format!("cannot connect to {}", address.escape_debug());
        let mut connection = Connection::connect_with(address, &self.login.security()).with_context(context)?;
        let request = match (self.login.user.as_deref(), self.login.password.as_deref()) {
            (Some(user), password) => vec!["AUTH", user, password.unwrap_or_default()],
            (None, Some(password)) => vec!["AUTH", password],
            // Any request completes the handshake.
            (None, None) if self.login.tls_ca.is_some() => vec!["PING"],
            (None, None) => return Ok(connection),
        };
        call_on(&mut connection, &request, TIMEOUT).with_context(context)?;
        Ok(connection)
    }

    /// Connects to a native listener and logs in.
    pub(crate) fn open_native(&self, address: &str) -> Result<polling::Client> {
        let (addresses, password) = (vec![address.to_owned()], self.login.password.clone().unwrap_or_default());
        let options =
            ClientOptions { addresses, password, window: OPEN_LOOP_WINDOW as usize, ..ClientOptions::default() };
        Ok(polling::Client::connect_with(options, &self.login.security())?)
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

    /// Removes what a benchmark has written, whatever its result, and then returns that result.
    pub(crate) fn clean_up(&self, keys: impl Iterator<Item = Vec<u8>>, measured: Result<()>) -> Result<()> {
        self.delete(keys).with_context(|| {
            let first = measured.as_ref().err().map_or_else(String::new, |error| format!("{error:#}\n"));
            let last =
                if self.has_instance { format!(", and run MACHINE.DEL {}", self.instance()) } else { String::new() };
            format!("{first}keys may remain; delete those that match {}*{last}", self.prefix)
        })?;
        measured
    }

    /// Deletes keys by name, so that no other key is read or touched.
    fn delete(&self, mut keys: impl Iterator<Item = Vec<u8>>) -> Result<()> {
        let mut connection = None;
        if self.has_instance {
            connection = Some(self.retry(None, &[b"MACHINE.DEL", self.instance().as_bytes()])?);
        }
        loop {
            let batch: Vec<_> = keys.by_ref().take(DELETE_BATCH_LEN).collect();
            if batch.is_empty() {
                return Ok(());
            }
            let request: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain(batch.iter().map(Vec::as_slice)).collect();
            connection = Some(self.retry(connection, &request)?);
        }
    }

    /// Retries a request for long enough to outlast a failover. Returns the connection on which it succeeded.
    fn retry(&self, mut connection: Option<Asker>, request: &[&[u8]]) -> Result<Asker, AskError> {
        let start = Instant::now();
        loop {
            let asker = connection.take().map_or_else(|| self.connect(), Ok);
            match asker.and_then(|mut asker| asker.ask(request).map(|_| asker)) {
                Err(_) if start.elapsed() < TIMEOUT => std::thread::sleep(RETRY_INTERVAL),
                asker => return asker,
            }
        }
    }

    pub(super) fn connect(&self) -> Result<Asker, AskError> {
        Asker::connect_with(&self.addresses[0], self.login.password.as_deref(), TIMEOUT, &self.login.security())
    }
}

#[derive(Clone, Default, clap::Args)]
pub(crate) struct Login {
    /// User for --connect [default: default]
    #[arg(long, env = "QUORATE_USER", value_name = "NAME")]
    user: Option<String>,
    /// Password for --connect; prefer the variable, which the process list does not show
    #[arg(long, env = "QUORATE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Use TLS for --connect, and trust the certificate authorities in this PEM file
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE", value_parser = trusting)]
    tls_ca: Option<Security>,
}

impl Login {
    fn security(&self) -> Security {
        self.user.iter().fold(self.tls_ca.clone().unwrap_or_default(), Security::with_user)
    }
}

fn trusting(path: &str) -> Result<Security, TlsError> {
    Security::default().with_tls_ca(path)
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
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const DELETE_BATCH_LEN: usize = 500;
