//! How a node joins a cluster, and finds it again.
//!
//! ```text
//!   applicant                        any member                     the core
//!      │ ── token ──────────────────────▶ │ ── an id for this token ────▶ │
//!      │ ◀─ id, settings, directory ───── │ ◀──────────────────────────── │
//!      │ saves them in its `record`, and then registers like any node
//! ```
//!
//! The applicant saves its token first, so after a crash at any step it gets the same id. Until it registers, the cluster has
//! only used up that id. If the voters change while a node is away, the core's leader `reminds` it of them. If they move, it
//! has to `search` for them.

mod applicant;
mod applicants;
mod call;
mod canvass;
mod record;
mod reminders;
mod search;

use quorate_engine::control::directory::Directory;
use quorate_engine::control::founding::Founding;
use quorate_engine::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::config::inherit::SharedSettings;

pub use applicant::JoinError;
#[doc(hidden)]
pub use applicant::resolve_settings;
pub(super) use applicants::{Applicants, is_application};
pub(crate) use record::Record;
#[doc(hidden)]
pub use record::RecordFile;
pub(super) use reminders::Reminders;
pub(super) use search::Search;

/// The nodes of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterMap {
    pub(crate) founding: Founding,
    /// The earliest founding that is known. It still tells two clusters apart when all their voters have changed.
    pub(super) origin: Founding,
    pub(crate) directory: Directory,
}

impl ClusterMap {
    /// Whether `other` is of the same cluster, as far as the two show.
    pub(super) fn accepts(&self, other: &Self) -> bool {
        self.founding.accepts(&other.founding) && !self.origin.is_rival_of(&other.origin)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Application {
    step: Step,
    /// The applicant's id, if it has one.
    node: Option<NodeId>,
    /// Its peer address.
    address: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Step {
    /// Asks for the settings and the directory, and changes nothing.
    Inquire,
    /// Asks for an id too, with the applicant's token.
    Join(u64),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Accepted {
        node: Option<NodeId>,
        settings: SharedSettings,
        cluster: Box<ClusterMap>,
        /// The unlisted peer addresses from which voters have inquired at the member. Empty below feature version 7.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        leads: Vec<String>,
    },
    /// The cause and the remedy.
    Refused(String),
    /// The same, if a retry may succeed.
    Later(String),
}
