//! What unmodified applications notice of failovers, restarts and long scripts, at the default configuration.
//!
//! Each test needs the machine to itself. `.ci/run applications` runs them one at a time against the release build.

mod failovers;
mod restarts;
mod scripts;

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::daemons::{Cluster, Shape, until};
use crate::needs;

const ALL: [u16; 3] = [1, 2, 3];

/// A scenario of `.ci/clients/applications.*`. It prints its errors, ends by itself after a deadline, and is killed when dropped.
#[derive(Debug)]
struct Application {
    name: &'static str,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Application {
    fn in_python(name: &'static str, addresses: &[String]) -> Option<Self> {
        let Some(python) = std::env::var_os("QUORATE_PYTHON") else {
            needs::missing("QUORATE_PYTHON does not name a Python with redis-py");
            return None;
        };
        Some(Self::start(Command::new(python), "applications.py", name, addresses))
    }

    fn in_node(name: &'static str, addresses: &[String]) -> Option<Self> {
        Some(Self::start(needs::program("node")?, "applications.js", name, addresses))
    }

    fn start(mut interpreter: Command, script: &str, name: &'static str, addresses: &[String]) -> Self {
        interpreter.arg(repository().join(".ci/clients").join(script)).arg(name);
        interpreter.args(addresses.iter().map(|address| port(address)));
        let mut child = interpreter.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it is installed");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Self { name, child, output }
    }

    /// Waits until each of its workers has gone through all its keys once more.
    fn wait_for_progress(&mut self) {
        let is_asked = writeln!(self.child.stdin.as_mut().expect("it is piped")).is_ok();
        assert!(is_asked && self.prints("running"), "{} has ended", self.name);
    }

    /// Closes its input, and returns whether it then passes.
    fn finish(&mut self) -> bool {
        drop(self.child.stdin.take());
        self.prints("passed")
    }

    fn prints(&mut self, expected: &str) -> bool {
        let mut line = String::new();
        self.output.read_line(&mut line).is_ok() && line.trim_end() == expected
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        // Both fail only if it has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn port(address: &str) -> &str {
    address.rsplit_once(':').expect("a host and a port").1
}

/// Returns three default nodes of which node 1 is the preferred leader of every group.
fn led_by_first() -> Shape {
    Shape::three().defaults().set("balance", "leaders", r#"["1"]"#)
}

fn wait_until_led_by_first(cluster: &Cluster) {
    until("node 1 leads every group", || {
        let is_settled = |node: &u16| {
            let state = if *node == 1 { "serving" } else { "following" };
            cluster.status(*node).groups.iter().all(|group| group.leader == 1 && group.state == state)
        };
        ALL.iter().all(is_settled).then_some(())
    });
}
