//! Gets a starting node its id and settings: from its record, or else from a member named in `cluster.join`. If no node of that
//! list has a cluster, the first of them founds one: see `founders`. Blocks.

mod founders;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_engine::ids::NodeId;

use super::call::{Accepted, Failure, call};
use super::canvass::Canvass;
use super::record::Content;
use super::{Application, ClusterMap, Record, RecordFile, Step};
use crate::client::TlsError;
use crate::config::inherit::{InheritError, SharedSettings};
use crate::config::{Endpoint, Settings};
use crate::context::location::location_of;
use crate::context::resolver::Resolver;
use crate::control::store_path;
use crate::io::random::random_id;
use crate::io::security::Security;
use crate::io::security::keyring::KeyringError;
use founders::Founders;

/// How long a node tries to join for the first time, so that it may start before the member that it names.
const JOIN_WITHIN: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Why a node could not join its cluster. The text gives the remedy.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct JoinError(#[from] Cause);

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error("cannot join through {seed}: {why}")]
    Refused { seed: Endpoint, why: String },
    #[error("cannot join: {0}")]
    Settings(#[from] InheritError),
    #[error("cannot use {path}: {source}; make it writable, or if it is damaged, start with an empty node.data_dir")]
    Record { path: PathBuf, source: io::Error },
    #[error("{0} belongs to another cluster; to join, start with an empty node.data_dir")]
    OtherCluster(PathBuf),
    #[error("{path} belongs to node {found}, not to node {expected}; correct node.id or node.data_dir")]
    OtherNode { path: PathBuf, found: NodeId, expected: NodeId },
    #[error("cannot set up [tls]: {0}")]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Keyring(#[from] KeyringError),
}

struct Applicant<'a> {
    own: &'a Settings,
    file: RecordFile,
    resolver: Resolver,
}

/// Returns the settings that a node runs with. Those of a node that lists its peers or runs alone stay as they are.
#[doc(hidden)]
pub fn resolve_settings(own: Settings) -> Result<Settings, JoinError> {
    if own.has_joined() || !own.peers().is_empty() {
        return Ok(own);
    }
    let applicant = Applicant { own: &own, file: RecordFile::of(&own), resolver: Resolver::new(own.listen().peer) };
    let (content, has_seeds) =
        (applicant.file.read().map_err(|error| applicant.unusable(error))?, own.seeds().next().is_some());
    let founders = Founders::of(&own);
    let has_founded = match &content {
        Some(Content::Member(record)) => !record.has_joined,
        Some(Content::Applicant { .. }) => false,
        None => store_path(&own).exists(),
    };
    if let Some(founder) = founders.as_ref().filter(|_| has_founded).and_then(Founders::founder_settings) {
        return Ok(founder);
    }
    Ok(match content {
        Some(Content::Member(record)) if record.has_joined || has_seeds => applicant.rejoin(*record)?,
        Some(Content::Applicant { token }) if has_seeds => applicant.join(Some(token), None)?,
        None if has_seeds => applicant.join(None, founders.as_ref())?,
        _ => own,
    })
}

impl Applicant<'_> {
    /// `founders` is `None` if this node is not one of them, or has heard of a cluster before.
    fn join(&self, token: Option<u64>, founders: Option<&Founders<'_>>) -> Result<Settings, Cause> {
        if store_path(self.own).exists() {
            return Err(Cause::OtherCluster(store_path(self.own)));
        }
        let (node, deadline) =
            (self.own.configured_id().or(Security::certified_id(self.own)?), Instant::now() + JOIN_WITHIN);
        // Nothing is written and no id is used up before the settings are known to fit.
        let inquire = || self.call_until(deadline, node, Step::Inquire, || founders?.try_found(&self.resolver));
        let settings = match founders.map_or_else(inquire, |founders| founders.answer_during(inquire))? {
            ControlFlow::Continue(Accepted { settings, .. }) => settings,
            ControlFlow::Break(founder) => return Ok(founder),
        };
        self.own.check_joining(&settings)?;
        self.own.inherit(node.unwrap_or(NodeId(u16::MAX)), &settings)?;
        let token = token.map_or_else(random_id, Ok).map_err(|error| self.unusable(error))?;
        self.file.write(&Content::Applicant { token }).map_err(|error| self.unusable(error))?;
        let ControlFlow::Continue(Accepted { node, settings, cluster, .. }) =
            self.call_until(deadline, node, Step::Join(token), || None::<Infallible>)?;
        let node = node.expect("`call` checks that a join is answered with an id");
        self.own.check_joining(&settings)?;
        tracing::info!(node = node.0, "joined the cluster");
        self.finish(node, settings, cluster)
    }

    /// Asks the seeds once, in case all members that the record names have left. The running node searches further.
    fn rejoin(&self, Record { node, has_joined, settings, mut cluster }: Record) -> Result<Settings, Cause> {
        if let Some(expected) = self.own.configured_id().filter(|id| *id != node) {
            return Err(Cause::OtherNode { path: self.file.path().to_owned(), found: node, expected });
        }
        let is_namesake = |answer: &Accepted| answer.settings.cluster_id() == settings.cluster_id();
        let is_own = |answer: &Accepted| is_namesake(answer) && cluster.accepts(&answer.cluster);
        match self.inquire_once(node, is_own) {
            Ok(Some(answer)) if is_namesake(&answer) && cluster.accepts(&answer.cluster) => {
                let identity = cluster.founding.identity().or(answer.cluster.founding.identity());
                cluster = std::cmp::max_by_key(cluster, answer.cluster, |it| it.directory.version);
                cluster.founding = cluster.founding.or_identity(identity);
            }
            // It may have founded a second cluster after losing its disk. It stops when this node reaches it.
            Ok(Some(answer)) if has_joined && is_namesake(&answer) => {
                tracing::warn!("cluster.join names a node of another cluster of this name; staying in the earlier one");
            }
            Ok(Some(_)) => return Err(Cause::OtherCluster(self.file.path().to_owned())),
            Ok(None) => tracing::debug!("no node of cluster.join has answered; continuing with the saved members"),
            Err(error) => tracing::debug!(%error, "continuing with the saved members"),
        }
        self.finish(node, settings, cluster)
    }

    fn finish(&self, node: NodeId, settings: SharedSettings, cluster: ClusterMap) -> Result<Settings, Cause> {
        let resolved = self.own.inherit(node, &settings)?;
        match self.file.save(&Record { node, has_joined: true, settings, cluster }) {
            // A member may start on a full disk.
            Err(error) if !matches!(self.file.load(), Ok(Some(_))) => Err(self.unusable(error)),
            _ => Ok(resolved),
        }
    }

    /// Returns the first answer that `is_own` selects, or else any.
    fn inquire_once(&self, node: NodeId, is_own: impl Fn(&Accepted) -> bool) -> Result<Option<Accepted>, Cause> {
        let (mut canvass, mut other) = (self.canvass(&self.security(Some(node))?, Some(node)), None);
        let own = canvass.run_round(&self.resolver, &self.seeds(), |_, answer| {
            if is_own(&answer) {
                return Ok(answer);
            }
            other = Some(answer);
            Err(Failure::Transient("it belongs to another cluster".to_owned()))
        });
        Ok(own.ok().or(other))
    }

    /// Asks each seed at least once, and returns the first acceptance. After a round without one, `instead` may end the wait.
    fn call_until<T>(
        &self,
        deadline: Instant,
        node: Option<NodeId>,
        step: Step,
        instead: impl Fn() -> Option<T>,
    ) -> Result<ControlFlow<T, Accepted>, Cause> {
        let (security, seeds) = (self.security(node)?, self.seeds());
        let (mut canvass, application) = (self.canvass(&security, node), self.application(node, step));
        // One member at a time is asked for an id: a request that arrived after this node has registered would use up another.
        let take_step = |address: SocketAddr, answer: Accepted| match step {
            Step::Inquire => Ok(answer),
            Step::Join(_) => call(self.own, &security, address, &application),
        };
        let mut last = Cause::OtherCluster(self.file.path().to_owned());
        for round in 0.. {
            let failures = match canvass.run_round(&self.resolver, &seeds, take_step) {
                Ok(accepted) => return Ok(ControlFlow::Continue(accepted)),
                Err(failures) => failures,
            };
            for (seed, failure) in failures {
                last = match failure {
                    Failure::Final(why) => return Err(Cause::Refused { seed, why }),
                    Failure::Transient(why) => Cause::Refused { seed, why },
                };
                if round % 40 == 0 && Instant::now() < deadline {
                    tracing::warn!("{last}; retrying");
                }
            }
            if let Some(outcome) = instead() {
                return Ok(ControlFlow::Break(outcome));
            } else if Instant::now() >= deadline {
                break;
            }
            std::thread::sleep(RETRY_AFTER);
        }
        Err(last)
    }

    /// Returns the seeds. A list may name this node too, which is left out unless there is no other.
    fn seeds(&self) -> Vec<Endpoint> {
        let (address, is_only_seed) = (location_of(self.own).peer, self.own.seeds().count() == 1);
        self.own.seeds().filter(|seed| is_only_seed || seed.to_string() != address).collect()
    }

    fn security(&self, node: Option<NodeId>) -> Result<Arc<Security>, Cause> {
        let security = Arc::new(Security::new(self.own).for_node(node));
        security.load()?;
        security.keyring().open(self.own)?;
        Ok(security)
    }

    fn application(&self, node: Option<NodeId>, step: Step) -> Application {
        Application { step, node, address: location_of(self.own).peer }
    }

    fn canvass(&self, security: &Arc<Security>, node: Option<NodeId>) -> Canvass<Accepted> {
        let (own, security, inquiry) = (self.own.clone(), Arc::clone(security), self.application(node, Step::Inquire));
        Canvass::new(move |address| call(&own, &security, address, &inquiry))
    }

    fn unusable(&self, source: io::Error) -> Cause {
        Cause::Record { path: self.file.path().to_owned(), source }
    }
}
