//! Local clusters with settings that [`LocalOptions`] lacks.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate::local_cluster::{LocalCluster, LocalOptions};

/// With these, no node fails over, misses its quorum or aborts a script because this machine is busy, and leaders stay
/// where they are.
pub(crate) const STEADY: [&str; 4] = [
    "replication.suspicion=10s",
    "replication.read_lease=2s",
    "limits.script_time=500ms",
    "balance.follow_clients=false",
];

/// Starts a cluster whose nodes all get `settings`, each as `key=value`.
pub(crate) fn cluster_with_only(shape: LocalOptions, settings: &[&str]) -> LocalCluster {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    let name = format!("quorate-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let wrapper = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let binary = shape.binary.as_deref().unwrap_or(Path::new(env!("CARGO_BIN_EXE_quorate")));
    let script = format!("#!/bin/sh\nexec '{}' \"$@\" --set '{}'", binary.display(), settings.join("' --set '"));
    // A child writes it: if this process did, another test's fork could keep it open, and it would fail with ETXTBSY.
    let written =
        Command::new("sh").args(["-c", r#"echo "$0" >"$1" && chmod +x "$1""#, &script]).arg(&wrapper).status();
    assert!(written.expect("sh exists").success());
    let cluster = LocalCluster::start(&LocalOptions { binary: Some(wrapper.clone()), ..shape });
    std::fs::remove_file(wrapper).expect("a file of our own");
    cluster.expect("the nodes start")
}
