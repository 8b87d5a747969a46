//! Runs other programs to their end.

use std::ffi::OsStr;
use std::io::{Read, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use quorate::local_cluster::Wait;

use crate::needs;

/// Long enough for a machine that has a lot else to do.
pub(crate) const DEADLINE: Duration = Duration::from_secs(120);

/// A program's exit code and output.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) code: Option<i32>,
    pub(crate) output: String,
    pub(crate) errors: String,
}

/// Runs a program to its end, with `input` at its standard input.
pub(crate) fn run<A: AsRef<OsStr>>(program: &Path, arguments: &[A], input: &str) -> Finished {
    let mut child = Command::new(program)
        .args(arguments)
        // Ignores the user's own client configuration.
        .env_remove("REDISCLI_AUTH")
        .env("HOME", "/nonexistent")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program is there");
    let output = read_all(child.stdout.take().expect("it is piped"));
    let errors = read_all(child.stderr.take().expect("it is piped"));
    let mut stdin = child.stdin.take().expect("it is piped");
    // A program that reads no input may have exited.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let Ok(output) = output.recv_timeout(DEADLINE) else {
        // Fails if it has ended.
        let _ = child.kill();
        panic!("{} still runs after {DEADLINE:?}", program.display());
    };
    let errors = errors.recv_timeout(DEADLINE).expect("it has ended");
    let code = child.wait().expect("it is ours").code();
    Finished { code, output, errors }
}

/// Returns Node.js if it can load `package`.
pub(crate) fn node_with(package: &str) -> Option<PathBuf> {
    let node = needs::require("node")?;
    if run(&node, &["-e", &format!("require.resolve('{package}')")], "").code != Some(0) {
        needs::missing(format_args!("NODE_PATH does not lead to {package}"));
        return None;
    }
    Some(node)
}

/// Runs a script of `.ci/clients` with `first` and the ports as its arguments.
pub(crate) fn run_script(interpreter: &Path, name: &str, first: &[&str], ports: &[u16]) -> Finished {
    let script = format!("{}/../.ci/clients/{name}", env!("CARGO_MANIFEST_DIR"));
    let words = [script.as_str()].into_iter().chain(first.iter().copied()).map(str::to_owned);
    run(interpreter, &words.chain(ports.iter().map(u16::to_string)).collect::<Vec<_>>(), "")
}

/// Polls until `poll` returns a value.
#[track_caller]
pub(crate) fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let Ok(value) = Wait::up_to(DEADLINE).until(|| poll().ok_or(())) else { panic!("timed out waiting for: {what}") };
    value
}

/// Reads to the end, on a thread of its own.
fn read_all(mut from: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, text) = channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = from.read_to_end(&mut bytes);
        let _ = sender.send(String::from_utf8_lossy(&bytes).into_owned());
    });
    text
}
