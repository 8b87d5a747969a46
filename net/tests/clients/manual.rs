//! Runs every code block of the README and the manual that uses `redis-cli`, with bash, against a real cluster.
//!
//! Every command must exit with 0. A comment starts with the expected reply: quoted text, numbers and upper-case words, up to the
//! first word of prose. Those must occur in the output in that order, and the output may have no error that they do not name.
//! In a `console` block, the line below a command is its comment.

use std::fs;
use std::path::{Path, PathBuf};

use quorate::local_cluster::{LocalCluster, LocalOptions};

use crate::needs;
use crate::servers::{cluster_with_settings, options, ports};
use crate::tools;

/// The page, a text that must be on it, and what runs in its place.
const EDITS: &[(&str, &str, &str)] = &[
    // It never ends, and some versions print a notice before the reply.
    (
        "change-streams.md",
        "redis-cli -p 7420 PSUBSCRIBE '__keyspace@0__:match:*'",
        "grep -m 1 psubscribe < <(echo $BASHPID >pid; exec redis-cli -p 7420 PSUBSCRIBE '__keyspace@0__:match:*') \
         && kill $(<pid)  # \"psubscribe\"",
    ),
    // Without PostgreSQL these are refused. The tests of the sink run them with it.
    ("databases.md", "# returns when a quorum", "# ERR \"no database is configured\" returns when a quorum"),
    ("databases.md", "SINK STATUS\n```", "SINK STATUS  # ERR \"no database is configured\"\n```"),
    ("databases.md", "psql \"$DATABASE\" -c \"SELECT key, value FROM quorate.keys\"\n", ""),
    // The block needs a program with a machine. Without the client's name, it is not run.
    ("machine-replay.md", "redis-cli -p 7400 MACHINE.JOURNAL", "MACHINE.JOURNAL"),
    // The daemon lacks the auction, which has a test of its own.
    ("rust-machines.md", "# \"ACCEPTED\"", "# NOMACHINE"),
    ("rust-machines.md", "# \"REJECTED\"", "# NOMACHINE"),
    ("rust-machines.md", "# \"100\"", "# nil"),
    ("rust-machines.md", "# \"1-0\", \"bid\", \"100\"", "# empty"),
    // A local cluster has no TLS.
    ("security.md", "redis-cli --tls --cacert certs/ca.crt", "redis-cli"),
    ("security.md", "quorate status --tls-ca certs/ca.crt", ""),
    ("security.md", "curl --cacert certs/ca.crt https://127.0.0.1:7700/readyz\n", ""),
    // These vary.
    ("quorums.md", r#","index":2,"acks":3,"us":85"#, ""),
    ("quorums.md", r#","index":2,"acks":3,"maybe_stale""#, r#","maybe_stale""#),
    // A busy machine needs more time.
    ("README.md", "target/debug/quorate status\n", "until quorate status >status 2>&1; do sleep 0.1; done\n"),
    ("README.md", "PX 10000", "PX 600000"),
    ("delay-buffer.md", "BLOCK 1000", "BLOCK 30000"),
    ("leases.md", "PX 10000", "PX 600000"),
    ("quorums.md", "WAIT 2 1000", "WAIT 2 60000"),
];

/// Ends the output of a command, and again its exit code.
const SEPARATOR: char = '\x1e';

#[test]
fn the_redis_cli_examples_give_the_replies_that_they_show() {
    let (Some(bash), Some(_)) = (needs::require("bash"), needs::require("redis-cli")) else { return };
    let (for_five, for_three): (Vec<String>, Vec<String>) =
        blocks().into_iter().partition(|block| block.contains(" N 5 "));
    assert!(for_three.len() >= 30 && !for_five.is_empty(), "examples were missed");
    let with_cache = LocalOptions { cache: vec!["match:*".to_owned()], ..options() };
    for (shape, blocks) in [(with_cache, for_three), (LocalOptions { nodes: 5, ..options() }, for_five)] {
        let cluster = cluster_with_settings(shape, &[]);
        blocks.iter().for_each(|block| run(&bash, &cluster, block));
    }
}

#[test]
fn a_wrong_reply_or_an_unnamed_error_is_noticed() {
    assert!(is_expected("7 again", "(integer) 7\n"));
    assert!(is_expected("(error) FENCED ...", "(error) FENCED the token is stale\n"));
    assert!(!is_expected("7 again", "(integer) 70\n"));
    assert!(!is_expected("1", "1) \"a\"\n"));
    assert!(!is_expected("\"a\", \"b\"", "1) \"b\"\n2) \"a\"\n"));
    assert!(!is_expected("some prose", "(error) ERR syntax error\n"));
}

/// Returns the edited blocks, each with its language in the first line. Those of the README are last, because it leaves a lease.
fn blocks() -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let files = fs::read_dir(root.join("docs")).expect("the manual").map(|entry| entry.expect("a file").path());
    let mut pages: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|it| it == "md")).collect();
    pages.sort();
    pages.push(root.join("README.md"));
    let mut blocks = Vec::new();
    for page in pages {
        let mut text = fs::read_to_string(&page).expect("a page");
        for (name, old, new) in EDITS.iter().filter(|(name, ..)| page.ends_with(name)) {
            assert!(text.contains(old), "{name} no longer has {old:?}");
            text = text.replace(old, new);
        }
        let code = text.split("```").skip(1).step_by(2);
        blocks.extend(code.filter(|block| block.contains("redis-cli")).map(str::to_owned));
    }
    blocks
}

/// Returns the commands of a block, with their comments.
fn commands(block: &str) -> Vec<(String, &str)> {
    let is_unfinished = |command: &str| {
        let is_in_document = command.contains("<<'END'") && !command.ends_with("\nEND");
        is_in_document || command.ends_with('\\') || command.matches('\'').count() % 2 == 1
    };
    let (is_console, mut commands) = (block.starts_with("console\n"), Vec::<(String, &str)>::new());
    for line in block.lines().skip(1) {
        let (code, comment) = line.split_once("  # ").unwrap_or((line, ""));
        match commands.last_mut() {
            Some(last) if is_console && !line.starts_with("$ ") => last.1 = line,
            Some(last) if is_unfinished(&last.0) => *last = (format!("{}\n{code}", last.0), comment),
            _ => commands.push((code.trim_start_matches("$ ").to_owned(), comment)),
        }
    }
    commands
}

fn run(bash: &Path, cluster: &LocalCluster, block: &str) {
    let (folder, node, commands) = (tempfile::tempdir().expect("a folder"), &cluster.nodes()[0], commands(block));
    let mut script = format!(
        "exec 2>&1; set -o pipefail; cd '{}' || exit\n\
         quorate() {{ local address={}; [ \"$1\" = replay ] && address={}; '{}' \"$@\" --connect $address; }}\n",
        folder.path().display(),
        node.resp_address(),
        node.native_address(),
        env!("CARGO_BIN_EXE_quorate")
    );
    for (command, _) in &commands {
        script.push_str(&format!("{}\nprintf '{SEPARATOR}%s{SEPARATOR}' $?\n", adapt(command, cluster)));
    }
    let output = tools::run(bash, &["-c", &script], "").output;
    let mut parts = output.split(SEPARATOR);
    for (command, comment) in commands {
        let (reply, code) = (parts.next().unwrap_or_default(), parts.next());
        assert!(
            code == Some("0") && is_expected(comment, reply),
            "{command}  # {comment}\nexit code {code:?}:\n{reply}"
        );
    }
}

/// Points a command at the cluster and the current folder. Unless the shell captures the reply, it is printed as on a terminal.
fn adapt(command: &str, cluster: &LocalCluster) -> String {
    let client = if command.contains("=$(") { "redis-cli" } else { "redis-cli --no-raw" };
    let command = command.replace("redis-cli", client).replace("target/debug/", "").replace("/tmp/", "");
    let ports = ports(cluster);
    let with_port = |word: &str| {
        let replace = |(old, new): (&&str, &u16)| Some(format!("{}{new}", word.strip_suffix(*old)?));
        ["7400", "7420", "7440", "7460"].iter().zip(&ports).find_map(replace).unwrap_or_else(|| word.to_owned())
    };
    command.split(' ').map(with_port).collect::<Vec<_>>().join(" ")
}

fn is_expected(comment: &str, reply: &str) -> bool {
    let is_prose =
        |word: &str| word == "..." || (word.contains(char::is_lowercase) && !["nil", "error"].contains(&word));
    let parts = comment.split('"').zip([false, true].into_iter().cycle());
    let marked = parts.flat_map(|(part, is_quoted)| words(part).map(move |word| (word, is_quoted)));
    let expected: Vec<&str> =
        marked.take_while(|(word, is_quoted)| *is_quoted || !is_prose(word)).map(|(word, _)| word).collect();
    let mut rest = words(reply);
    let mut errors = words(reply).zip(words(reply).skip(1)).filter(|(word, _)| *word == "error");
    expected.iter().all(|word| rest.any(|found| found == *word)) && errors.all(|(_, code)| expected.contains(&code))
}

/// Splits text at spaces and punctuation, and leaves out the numbering of arrays.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_numbering = |word: &str| word.strip_suffix(')').is_some_and(|number| number.parse::<u32>().is_ok());
    let words = text.split_whitespace().filter(move |word| !is_numbering(word));
    words.flat_map(|word| word.split([',', ':', '"', '{', '}', '[', ']', '(', ')'])).filter(|word| !word.is_empty())
}
