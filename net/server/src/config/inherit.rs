//! The settings that a node inherits from the cluster that it joins. They are a layer between the defaults and the file.

use quorate_engine::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::file::FileLayer;
use super::keys::{KEYS, Key, KeyId};
use super::types::DatabaseAddress;
use super::value::Value;
use super::{Config, ConfigErrors, Entries, Entry, Origin, lookup};

/// The keys that must be equal on all nodes.
const EQUAL: [KeyId; 7] = [
    KeyId::ClusterId,
    KeyId::Partitions,
    KeyId::Replicas,
    KeyId::WriteQuorum,
    KeyId::ReadLease,
    KeyId::Suspicion,
    KeyId::ReadsAny,
];

/// What a member gives to a node that joins. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SharedSettings {
    /// The inherited keys that are not at their defaults, as TOML.
    text: String,
    /// The nodes and voters that the cluster was created with, as far as that member knows.
    pub(crate) founders: Vec<NodeId>,
    pub(crate) first_voters: Vec<NodeId>,
    /// The keys that a node must set itself, since they are credentials.
    credentials: Vec<String>,
}

/// Why a node's configuration does not fit its cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InheritError {
    #[error("{key} is {own} here but {theirs} in the cluster; remove it, so that it is inherited")]
    Differs { key: String, own: String, theirs: String },
    #[error("the cluster's nodes have {0}, which is not inherited; set it on this node too")]
    Credential(String),
    #[error("with the cluster's settings: {0}")]
    Invalid(#[from] ConfigErrors),
}

impl SharedSettings {
    pub(super) fn new(entries: &Entries, founders: Vec<NodeId>, first_voters: Vec<NodeId>) -> Self {
        let (mut text, mut credentials) = (String::new(), Vec::new());
        for key in KEYS.iter() {
            let Some(value) = entries.get(&key.id).and_then(|entry| entry.value.as_ref()) else { continue };
            match value {
                // Each node has its own file.
                Value::Database(DatabaseAddress::Redb(_)) => text.push_str("sink.database = \"redb\"\n"),
                Value::Database(_) => credentials.push(key.full_name()),
                _ if key.id == KeyId::Requirepass => credentials.push(key.full_name()),
                _ if is_inherited(key) => text.push_str(&format!("{} = {}\n", key.full_name(), value.to_toml())),
                _ => {}
            }
        }
        Self { text, founders, first_voters, credentials }
    }

    pub(crate) fn cluster_id(&self) -> Option<Value> {
        lookup(&self.entries(), KeyId::ClusterId).map(|(id, _)| id)
    }

    /// Checks a node's own settings before it first joins.
    pub(super) fn check(&self, own: &Entries) -> Result<(), InheritError> {
        let theirs = Config { entries: self.entries(), ..Config::default() };
        for key in
            EQUAL.into_iter().chain([KeyId::SinkReadThrough, KeyId::SinkReadOnly, KeyId::SinkExpireRows]).map(Key::of)
        {
            let derived = (key.id == KeyId::WriteQuorum).then(|| super::check::write_quorum(&theirs)).flatten();
            let theirs = derived.map(|(count, _)| Value::Count(count)).or(theirs.value(key.id).map(|it| it.0));
            if let Some(own) = own.get(&key.id).and_then(|entry| entry.value.as_ref())
                && Some(own) != theirs.as_ref()
            {
                let theirs = theirs.map_or("not set".to_owned(), |value| value.to_toml());
                return Err(InheritError::Differs { key: key.full_name(), own: own.to_toml(), theirs });
            }
        }
        let is_missing = |key: &&Key| self.credentials.contains(&key.full_name()) && !own.contains_key(&key.id);
        KEYS.iter().find(is_missing).map_or(Ok(()), |key| Err(InheritError::Credential(key.full_name())))
    }

    /// Returns the configuration of a node with the settings `own`, and those that it has been `assigned`.
    pub(super) fn under(&self, own: &Entries, assigned: [(KeyId, Value); 2]) -> Config {
        let mut entries = self.entries();
        // A bare start has assumed one replica.
        let is_assumed = |id, entry: &Entry| id == KeyId::Replicas && entry.origin == Origin::Default;
        entries.extend(own.clone().into_iter().filter(|(id, entry)| !is_assumed(*id, entry)));
        entries.extend(assigned.map(|(id, value)| (id, Entry { value: Some(value), origin: Origin::Default })));
        Config { entries, inherited: Some(self.clone()), ..Config::default() }
    }

    /// Leaves out the keys that only another release has.
    fn entries(&self) -> Entries {
        let mut entries = FileLayer::parse("the cluster's settings", sections(&self.text)).entries;
        entries.retain(|_, entry| entry.value.is_some());
        entries
    }
}

fn is_inherited(key: &Key) -> bool {
    ["balance", "clients", "eviction", "limits", "reads", "replication", "sink"].contains(&key.section)
        || EQUAL.contains(&key.id)
        || key.id == KeyId::Durability
}

/// Puts lines of `SECTION.KEY = VALUE` under their headers.
fn sections(text: &str) -> String {
    let (mut out, mut current) = (String::new(), "");
    for (section, line) in text.lines().filter_map(|line| line.split_once('.')) {
        if std::mem::replace(&mut current, section) != section {
            out.push_str(&format!("[{section}]\n"));
        }
        out.push_str(&format!("{line}\n"));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    const MEMBER: &str = "[cluster]\nid = 'prices'\nreplicas = 1\npartitions = 8\nsecret = 'a-secret-of-the-cluster'\n\
        [node]\nid = 1\ncpus = 2\ndurability = 'sync'\n[limits]\nvalue_max = '2 MiB'\n[reads]\nany = ['px:*']\n\
        [security]\nrequirepass = 'password-of-clients'\n[sink]\ndatabase = 'redb:/var/lib/one.redb'\n";

    fn settings(text: &str) -> Settings {
        Config::from_text("node.toml", text).build().unwrap()
    }

    fn joiner(cluster: &str, rest: &str) -> Settings {
        settings(&format!("[cluster]\njoin = ['db1:7600']\n{cluster}\n{rest}"))
    }

    #[test]
    fn a_node_inherits_what_it_does_not_set_and_no_secret() {
        let (member, own) =
            (settings(MEMBER), joiner("", "[security]\nrequirepass = 'x'\n[limits]\nkey_max = '1 KiB'"));
        let shared = member.shared();
        assert!(!format!("{shared:?}").contains("-of-"), "{shared:?}");
        own.check_joining(&shared).unwrap();
        let joined = own.inherit(NodeId(7), &shared).unwrap();
        assert_eq!(
            (joined.cluster(), joined.reads_any(), joined.core_nodes()),
            (member.cluster(), member.reads_any(), member.core_nodes())
        );
        assert_eq!(
            (joined.node().durability.name(), joined.limits().value_bytes_max, joined.limits().key_bytes_max),
            ("sync", 2 << 20, 1 << 10)
        );
        assert_eq!((joined.node().id, joined.node().cpus.count()), (NodeId(7), 1));
        assert_eq!(joined.sink().unwrap().database, DatabaseAddress::Redb("quorate-port-7600/keys.redb".into()));
    }

    #[test]
    fn a_key_of_another_release_is_not_inherited() {
        let text = "cluster.replicas = 1\nclients.resend = false\nclients.ordered = true\n".to_owned();
        let shared = SharedSettings { text, ..settings(MEMBER).shared() };
        assert!(joiner("", "").inherit(NodeId(7), &shared).unwrap().are_clients_ordered());
    }

    #[test]
    fn a_refusal_names_the_key() {
        let refusal = |cluster| joiner(cluster, "").check_joining(&settings(MEMBER).shared()).unwrap_err().to_string();
        assert!(refusal("partitions = 64").starts_with("cluster.partitions is 64 here but 8 in the cluster"));
        assert!(refusal("[sink]\nread_through = ['a']").starts_with("sink.read_through is "));
        assert!(refusal("write_quorum = 1").contains("have security.requirepass, which is not inherited"));
    }
}
