//! Types the commands of `docs/trading-feed.md` into bash, and expects the output that the page shows.
//!
//! The page's Rust blocks are the example `trading_feed`, which runs as the three nodes and as every client.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use quorate::local_cluster::Wait;

use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::leases::granted;
use crate::needs;
use crate::resp::Reply;
use crate::stopping::ask;

const PAGE: &str = include_str!("../../../docs/trading-feed.md");

/// A text that must be on the page, and what stands in its place.
const EDITS: &[(&str, &str)] = &[
    // A busy machine must not end a lease, so the test ends that of the frozen handler.
    (" 2000 &>", " 600000 &>"),
    // The cluster has one partition, so that node 1 is sure to lead the book.
    ("63     16128-16383", "0 0-16383"),
    // This command is not in a block, because the test of all `redis-cli` blocks has no book.
    ("`redis-cli -p", "```console\n$ redis-cli -p"),
    ("`, which replies `OK`", "\nOK\n```"),
];

/// The commands that read the logs of background programs, and that the reader is told to repeat.
const REPEATED: [&str; 2] = ["cat ", "tail "];

/// The line that follows the output of each command.
const END: &str = "\x1e";

#[test]
fn the_rust_blocks_of_the_guide_are_the_example() {
    assert_eq!(blocks(PAGE, "rust").join("\n"), include_str!("../../examples/trading_feed.rs"));
}

#[test]
fn the_guide_loses_and_repeats_no_fill_although_a_handler_stalls_and_the_leader_is_killed() {
    let (Some(bash), Some(_)) = (needs::require("bash"), needs::require("redis-cli")) else { return };
    let mut cluster = start_exchange();
    let mut shell = Shell::start(&bash, cluster.folder());
    for block in blocks(&adapted_page(&cluster), "console") {
        for step in format!("\n{block}").split("\n$ ").skip(1) {
            let (command, output) = step.split_once('\n').unwrap_or((step, ""));
            shell.expect(command, output);
            if command.starts_with("kill -STOP") {
                let token = granted(&ask(&cluster, 2, "LEASE.TTL ACME"));
                assert_eq!(ask(&cluster, 2, &format!("LEASE.RELEASE ACME FENCE {token}")), Reply::Int(1));
            }
        }
    }
    assert!(!cluster.node_mut(1).end().success(), "the page kills the leader");

    let fills = fs::read_to_string(cluster.folder().join("fills.log")).unwrap();
    let fill = |id: u32| format!("{id}-0 order {} with {} at 100, quantity 1", 2 * id - 2, 2 * id - 3);
    assert_eq!(fills.lines().skip(3).collect::<Vec<_>>(), (4..=103).map(fill).collect::<Vec<_>>());
    // Without its request id, an order that was resent to the new leader would get `SEEN`.
    shell.expect("grep -c ACCEPTED b.log", "202");
}

#[test]
fn only_an_ellipsis_stands_for_other_output() {
    assert!(is_shown("saved … bytes\nOK", "saved  12 bytes\nOK\n"));
    for output in ["saved 12 bytes", "saved 12 bytes\nOK\nOK", "not saved 12 bytes\nOK", "saved 12 bytes\nOK?"] {
        assert!(!is_shown("saved … bytes\nOK", output), "{output}");
    }
}

/// Stands for the page's `exchange dev`, with timeouts that suit a busy machine.
fn start_exchange() -> Cluster {
    let built = Path::new(env!("CARGO_BIN_EXE_quorate")).with_file_name("examples/trading_feed");
    assert!(built.exists(), "{} is missing; `cargo test` without --test builds it", built.display());
    let mut cluster = Cluster::launch(&Shape::leader_and_followers().core(&[1, 2, 3]).patient(), &[false; 3]);
    let program = cluster.folder().join("target/debug/exchange");
    fs::create_dir_all(cluster.folder().join("target/debug")).expect("a folder of our own");
    std::os::unix::fs::symlink(built, &program).expect("a folder of our own");
    for node in 1..=3 {
        cluster.node_mut(node).binary = Some(program.clone());
        cluster.node_mut(node).start();
    }
    for node in [2, 3] {
        cluster.wait_for_member(1, node);
    }
    for node in 1..=3 {
        let call = || ask(&cluster, node, "MACHINE.CALL {warm-up} book x");
        until("the book is active", || (call() == Reply::bulk("IGNORED")).then_some(()));
    }
    cluster
}

fn adapted_page(cluster: &Cluster) -> String {
    let resp = cluster.resp(2);
    let own = [
        ("LEADER_PID=12345", format!("LEADER_PID={}", cluster.node(1).pid())),
        ("127.0.0.1:7500,127.0.0.1:7520,127.0.0.1:7540", [1, 2, 3].map(|node| cluster.native(node)).join(",")),
        ("-p 7420", resp.replace("127.0.0.1:", "-p ")),
        ("--connect 127.0.0.1:7420", format!("--connect {resp}")),
    ];
    let edits = EDITS.iter().copied().chain(own.iter().map(|(old, new)| (*old, new.as_str())));
    edits.fold(PAGE.to_owned(), |page, (old, new)| {
        assert!(page.contains(old), "the page no longer has {old:?}");
        page.replace(old, new)
    })
}

/// Returns the code blocks of a page that are in one language.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    page.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Whether `output` has the lines of `shown`, where `…` stands for any text and the width of a space does not count.
fn is_shown(shown: &str, output: &str) -> bool {
    fn matches(shown: &str, line: &str) -> bool {
        let Some((start, rest)) = shown.split_once('…') else { return shown == line };
        let Some(line) = line.strip_prefix(start) else { return false };
        (0..=line.len()).filter_map(|skipped| line.get(skipped..)).any(|line| matches(rest, line))
    }
    let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    shown.lines().count() == output.lines().count()
        && shown.lines().zip(output.lines()).all(|(shown, line)| matches(&squeeze(shown), &squeeze(line)))
}

/// The reader's second terminal. It has a process group of its own, which is killed when it is dropped.
struct Shell {
    child: Child,
    lines: Receiver<String>,
}

impl Shell {
    fn start(bash: &Path, folder: &Path) -> Self {
        let errors = File::create(folder.join("shell.log")).expect("a folder of our own");
        let mut command = Command::new(bash);
        command.current_dir(folder).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors);
        let mut child = command.spawn().expect("bash exists");
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().expect("it is piped")), channel());
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let mut shell = Self { child, lines };
        // If the test is killed, the shell's input ends, and it takes its jobs with it.
        shell.run("trap 'kill -9 -- -$$' EXIT");
        shell
    }

    fn expect(&mut self, command: &str, shown: &str) {
        let is_repeated = REPEATED.iter().any(|start| command.starts_with(start));
        let mut check = || {
            let output = self.run(command);
            if is_shown(shown, &output) { Ok(()) } else { Err(output) }
        };
        if let Err(output) = if is_repeated { Wait::up_to(DEADLINE).until(check) } else { check() } {
            panic!("$ {command}\n{output}\nbut the page shows:\n{shown}\nlogs:\n{}", self.run("tail -n 5 *.log"));
        }
    }

    fn run(&mut self, command: &str) -> String {
        // A log may end within a line.
        writeln!(self.child.stdin.as_mut().expect("it is piped"), "{command}\necho; echo {END}").expect("bash runs");
        let next = || {
            let line = self.lines.recv_timeout(DEADLINE);
            Some(line.unwrap_or_else(|error| panic!("`{command}` does not end: {error}")))
        };
        std::iter::from_fn(next).take_while(|line| line != END).collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // Both fail only if it has ended.
        let _ = killpg(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGKILL);
        let _ = self.child.wait();
    }
}
