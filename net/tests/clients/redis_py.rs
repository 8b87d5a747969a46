//! redis-py: its checks are a program of their own, which needs a Python with that package.

use std::path::PathBuf;

use crate::servers::{cluster, ports, standalone_cluster, standalone_ports};
use crate::{needs, tools};

/// Returns the interpreter named by `QUORATE_PYTHON`, or reports what is missing.
pub(crate) fn python() -> Option<PathBuf> {
    let Some(path) = std::env::var_os("QUORATE_PYTHON").map(PathBuf::from) else {
        needs::missing("QUORATE_PYTHON does not name a Python with redis-py");
        return None;
    };
    if !path.is_file() {
        needs::missing(format_args!("{}, which is QUORATE_PYTHON, is not there", path.display()));
        return None;
    }
    let finished = tools::run(&path, &["-c", "import redis"], "");
    if finished.code != Some(0) {
        needs::missing(format_args!("{} has no redis-py: {}", path.display(), finished.errors.trim_end()));
        return None;
    }
    Some(path)
}

#[test]
fn every_check_passes() {
    let Some(python) = python() else { return };
    let cluster = cluster();
    let finished = tools::run_script(&python, "redis_py.py", &[], &ports(&cluster));
    let summary = finished.output.lines().last().unwrap_or_default();
    let passed = summary.strip_suffix(" passed, 0 failed").and_then(|count| count.parse::<u32>().ok());
    assert!(finished.code == Some(0) && passed.is_some_and(|count| count >= CHECKS_MIN), "{finished:?}");
}

#[test]
fn the_cluster_client_works_through_splits_moves_and_merges() {
    let Some(python) = python() else { return };
    let cluster = cluster();
    let finished = tools::run_script(&python, "redis_py_rebalancing.py", &[], &ports(&cluster)[..1]);
    assert!(finished.code == Some(0) && finished.output.ends_with("no error\n"), "{finished:?}");
}

#[test]
fn a_client_with_a_cache_reads_its_own_writes() {
    let Some(python) = python() else { return };
    let cluster = standalone_cluster();
    for port in [ports(&cluster), standalone_ports(&cluster)].concat() {
        let finished = tools::run_script(&python, "redis_py_cache.py", &[], &[port]);
        assert!(finished.code == Some(0) && finished.output == "200 20 20 20\n", "{finished:?}");
    }
}

/// So that a script that checks nothing does not pass.
const CHECKS_MIN: u32 = 500;
