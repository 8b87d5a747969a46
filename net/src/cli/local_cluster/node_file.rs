//! Writes the configuration file of a node, for local clusters, tests and the harness.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use quorate_engine::flat::FlatMap;

/// The text of a configuration file, which [`Display`] writes. Sections and keys are sorted, and the peers come last.
#[derive(Clone, Debug)]
pub struct NodeFile {
    sections: FlatMap<&'static str, FlatMap<&'static str, String>>,
    peers: Vec<Member>,
    /// By peer: the port that stands in for its peer listener.
    relays: FlatMap<u16, u16>,
}

/// How a node is reached.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// The node id.
    pub id: u16,
    /// The name or IP address of its machine.
    pub host: String,
    /// The base ports of its RESP, native, peer and admin listeners.
    pub ports: [u16; 4],
    /// Whether it is part of the consistent core; `None` leaves that to the default.
    pub core: Option<bool>,
    /// The directory of its Unix sockets.
    pub unix: Option<PathBuf>,
}

impl NodeFile {
    /// Describes the node `own`. All other `members` become its peers.
    pub fn new(cluster: &str, own: &Member, data_dir: &Path, members: impl IntoIterator<Item = Member>) -> Self {
        let peers = members.into_iter().filter(|member| member.id != own.id).collect();
        let mut file = Self { sections: FlatMap::new(), peers, relays: FlatMap::new() };
        file.set_text("cluster", "id", cluster).set("node", "id", own.id);
        file.set_text("node", "data_dir", data_dir.display());
        for (listener, port) in ["resp", "native", "peer", "admin"].into_iter().zip(own.ports) {
            file.set_text("listen", listener, format!("{}:{port}", own.host));
        }
        file.set_some("node", "core", own.core);
        file.set_some("listen", "unix", own.unix.as_ref().map(|dir| quoted(dir.display())));
        file
    }

    /// Sets a key to a value that displays as TOML, replacing an earlier one.
    pub fn set(&mut self, section: &'static str, key: &'static str, value: impl Display) -> &mut Self {
        self.sections.entry(section).or_default().insert(key, value.to_string());
        self
    }

    /// As [`Self::set`], if there is a value.
    pub fn set_some(&mut self, section: &'static str, key: &'static str, value: Option<impl Display>) -> &mut Self {
        match value {
            Some(value) => self.set(section, key, value),
            None => self,
        }
    }

    /// Sets a key to a string.
    pub fn set_text(&mut self, section: &'static str, key: &'static str, text: impl Display) -> &mut Self {
        self.set(section, key, quoted(text))
    }

    /// Makes the node dial each peer at `port_of(id)`. Clients are still sent to the peer itself.
    pub(super) fn relay_peers(&mut self, port_of: impl Fn(u16) -> u16) {
        self.relays = self.peers.iter().map(|peer| (peer.id, port_of(peer.id))).collect();
    }

    /// Removes the keys for which `is_removed(section, key)` holds.
    pub fn remove(&mut self, is_removed: impl Fn(&str, &str) -> bool) {
        for (section, entries) in &mut self.sections {
            entries.retain(|key, _| !is_removed(section, key));
        }
    }
}

impl Display for NodeFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (section, entries) in &self.sections {
            writeln!(f, "[{section}]")?;
            entries.iter().try_for_each(|(key, value)| writeln!(f, "{key} = {value}"))?;
        }
        for Member { id, host, ports: [resp, native, peer, _], core, unix } in &self.peers {
            let relay = self.relays.get(id);
            writeln!(f, "[[peers]]\nid = {id}\npeer = \"{host}:{}\"", relay.unwrap_or(peer))?;
            if relay.is_some() {
                writeln!(f, "resp = \"{host}:{resp}\"\nnative = \"{host}:{native}\"")?;
            }
            core.iter().try_for_each(|core| writeln!(f, "core = {core}"))?;
            unix.iter().try_for_each(|dir| writeln!(f, "unix = {}", quoted(dir.display())))?;
        }
        Ok(())
    }
}

fn quoted(text: impl Display) -> toml::Value {
    text.to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_value_counts_and_a_node_is_not_its_own_peer() {
        let member = |id| {
            let unix = Some(format!("/run/{id}").into());
            Member { id, host: format!("db{id}"), ports: [1, 2, 3, 4], core: Some(id == 1), unix }
        };
        let mut file = NodeFile::new("c", &member(1), Path::new("/data"), [member(1), member(2)]);
        file.set("node", "cpus", 1).set("node", "cpus", 2).remove(|section, key| (section, key) == ("node", "id"));
        let expected = r#"[cluster]
id = "c"
[listen]
admin = "db1:4"
native = "db1:2"
peer = "db1:3"
resp = "db1:1"
unix = "/run/1"
[node]
core = true
cpus = 2
data_dir = "/data"
[[peers]]
id = 2
peer = "db2:3"
core = false
unix = "/run/2"
"#;
        assert_eq!(file.to_string(), expected);
    }
}
