//! Finds the commit that is being built, for `version::COMMIT`.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-env-changed=QUORATE_COMMIT");
    let given = env::var("QUORATE_COMMIT").ok().filter(|commit| !commit.is_empty());
    if let Some(commit) = given.or_else(commit_of_package).or_else(commit_of_checkout) {
        println!("cargo::rustc-env=BUILT_FROM_COMMIT={}", commit.escape_default());
    }
}

/// Reads what `cargo package` recorded.
fn commit_of_package() -> Option<String> {
    let info = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let hash = info.split_once(r#""sha1": ""#)?.1.get(..HASH_LEN)?;
    Some(format!("{hash}{}", if info.contains(r#""dirty": true"#) { CHANGED } else { "" }))
}

fn commit_of_checkout() -> Option<String> {
    // A copy inside another project's repository must not report that project's commit.
    git(&["rev-parse", "--show-prefix"]).filter(|prefix| prefix == "net/server/")?;
    // Running this script again recompiles the crate, which a change in these folders does anyway.
    ["src", "../client/src", "../resp/src", "../../engine/src"].into_iter().for_each(watch);
    // Development builds are not worth recompiling for a commit that leaves the node's source as it is.
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        ["../src", "../../Cargo.toml", "../../Cargo.lock"].into_iter().for_each(watch);
        for name in ["HEAD", "logs/HEAD"] {
            watch(&git(&["rev-parse", "--git-path", name])?);
        }
    }
    let (hash, changes) = (git(&["rev-parse", "HEAD"])?, git(&["status", "--porcelain", "--untracked-files=no"])?);
    Some(format!("{}{}", hash.get(..HASH_LEN)?, if changes.is_empty() { "" } else { CHANGED }))
}

fn watch(path: &str) {
    // A missing path would count as changed in every build.
    if Path::new(path).exists() {
        println!("cargo::rerun-if-changed={path}");
    }
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--no-optional-locks").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

const HASH_LEN: usize = 12;
const CHANGED: &str = "+changes";
