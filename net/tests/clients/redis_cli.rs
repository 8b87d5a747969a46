//! redis-cli: it runs commands, and it lists ours in its help, which it builds from `COMMAND DOCS`.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::local_cluster::LocalCluster;
use quorate::resp::table::{self, Group};

use crate::servers::{cluster, cluster_with_password, ports};
use crate::{needs, tools};

/// Runs lines as if they were typed; returns what it prints, without colours and with one kind of line ends.
fn type_in(program: &Path, arguments: &[&str], lines: &str) -> String {
    let finished = tools::run(program, arguments, lines);
    assert_eq!((finished.code, finished.errors.as_str()), (Some(0), ""), "{}", finished.output);
    without_colours(&finished.output).replace("\r\n", "\n")
}

/// Removes ANSI colour codes.
fn without_colours(text: &str) -> String {
    let mut plain = String::new();
    let mut parts = text.split("\u{1b}[");
    plain.push_str(parts.next().unwrap_or_default());
    parts.filter_map(|part| part.split_once('m')).for_each(|(_, rest)| plain.push_str(rest));
    plain
}

#[test]
fn redis_cli_works_at_every_node() {
    let Some(program) = needs::require("redis-cli") else { return };
    let cluster = cluster();
    // First, because it counts all keys.
    cluster_check_counts_each_key_once(&program, &cluster);
    help_lists_the_commands_that_others_do_not_have(&program, &cluster);
    help_of_one_command_shows_its_options(&program, &cluster);
    commands_run_at_every_node(&program, &cluster);
    a_paused_lease_holder_is_fenced_when_it_resumes(&program, &cluster);
}

fn help_lists_the_commands_that_others_do_not_have(program: &Path, cluster: &LocalCluster) {
    let port = ports(cluster)[0].to_string();
    let help = type_in(program, &["-p", &port], "help @quorate\n");
    assert_eq!(help, type_in(program, &["-p", &port, "help", "@quorate"], ""), "typed or given, it is the same");

    let all = table::commands().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands));
    let ours = all.filter(|spec| spec.group == Group::Quorate);
    // Commands registered by name are not in the public table.
    let names = type_in(program, &["-p", &port, "COMMAND", "LIST"], "");
    let registered = names.lines().filter(|name| {
        table::find_full(name.as_bytes()).is_none()
            && type_in(program, &["-p", &port, "COMMAND", "DOCS", name], "").contains("\ngroup\nquorate\n")
    });
    let expected: BTreeSet<String> =
        ours.map(|spec| spec.name).chain(registered).map(|name| name.to_uppercase().replace('|', " ")).collect();
    let mut listed = BTreeSet::new();
    for entry in help.split("\n\n").filter(|entry| !entry.trim().is_empty()) {
        // Names may begin alike; what follows is an argument or the end of the line.
        let is_named = |name: &&String| entry.trim_start().starts_with(&format!("{name} "));
        let name = expected.iter().filter(is_named).max_by_key(|name| name.len());
        listed.insert(name.unwrap_or_else(|| panic!("{entry} is none of ours")).clone());
        assert!(entry.contains("\n  summary: ") && entry.contains("\n  since: 0."), "{entry}");
    }
    assert_eq!(listed, expected, "{help}");
    assert!(listed.len() >= 8 && listed.contains("LOG DIGEST"), "{help}");
}

fn help_of_one_command_shows_its_options(program: &Path, cluster: &LocalCluster) {
    let port = ports(cluster)[1].to_string();
    let help = type_in(program, &["-p", &port], "help set\n");
    assert!(help.contains("  SET key value [NX|XX|IFEQ ifeq-value|IFNE ifne-value] [GET] [EX seconds|PX "), "{help}");
    assert!(help.contains("[ACK ACCEPTED|COMMIT|COHERENT|SINK]\n"), "{help}");
    assert!(help.contains("\n  group: string\n"), "{help}");
    let help = type_in(program, &["-3", "-p", &port], "help hset\n");
    assert!(help.contains("  HSET key field value [field value ...]\n"), "{help}");
}

fn commands_run_at_every_node(program: &Path, cluster: &LocalCluster) {
    let lines = "set price 100.25\nget price\nhset line a 1 b 2\nhgetall line\nincrby n 41\nincr n\nget nothing\n\
                 mget price nothing\nexpireat price 4102444800\nexpiretime price\nhget price f\nsubstr l 0 1\nselect 0\n\
                 del price line n\n";
    let expected = "OK\n100.25\n2\na\n1\nb\n2\n41\n42\n\n100.25\n\n1\n4102444800\n\
                    WRONGTYPE Operation against a key holding the wrong kind of value\n\n\
                    ERR SUBSTR is not supported: use GETRANGE\n\nOK\n3\n";
    for port in ports(cluster) {
        let port = port.to_string();
        assert_eq!(type_in(program, &["-p", &port], lines), expected);
        let expected = expected.replace("a\n1\nb\n2\n", "a 1\nb 2\n");
        assert_eq!(type_in(program, &["-3", "-p", &port], lines), expected);
        // The cluster mode follows redirections and fetches the map of slots.
        assert_eq!(type_in(program, &["-c", "-p", &port, "mset", "{t}a", "1", "{t}b", "2"], ""), "OK\n");
    }
}

#[test]
fn password_is_asked_for_and_taken() {
    let Some(program) = needs::require("redis-cli") else { return };
    let cluster = cluster_with_password("open sesame");
    let port = ports(&cluster)[2].to_string();
    assert_eq!(type_in(&program, &["-p", &port], "get k\n"), "NOAUTH Authentication required.\n\n");
    let arguments = ["--no-auth-warning", "-a", "open sesame", "-p", &port];
    assert_eq!(type_in(&program, &arguments, "set k v\nget k\n"), "OK\nv\n");
    assert_eq!(type_in(&program, &[&["-3"][..], &arguments].concat(), "get k\n"), "v\n");
}

/// The holder is a process that is paused for longer than its lease.
fn a_paused_lease_holder_is_fenced_when_it_resumes(program: &Path, cluster: &LocalCluster) {
    let port = ports(cluster)[1].to_string();
    let ask = |line: &str| type_in(program, &["-p", &port], &format!("{line}\n"));
    let until = |line: &str, text: &str| tools::until(line, || ask(line).contains(text).then_some(()));
    let token = || ask("lease.ttl px").lines().nth(3).expect("holder and token").to_owned();

    let mut holder = Command::new(program)
        .args(["-p", &ports(cluster)[0].to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program is there");
    let mut input = holder.stdin.take().expect("it is piped");
    let pid = Pid::from_raw(i32::try_from(holder.id()).expect("process ids are small"));
    writeln!(input, "lease.grant px A PX 600000").expect("it reads");
    until("lease.ttl px", "holder\nA\n");
    let old = token();
    writeln!(input, "set px 100 fence {old}").expect("it reads");
    until("get px", "100");

    kill(pid, Signal::SIGSTOP).expect("it runs");
    // The lease becomes short only now, because the steps above may take seconds.
    let renewed = ask(&format!("lease.keepalive px PX 1000 fence {old}"));
    assert!(renewed.contains("token\n"), "{renewed}");
    until("lease.grant px B PX 60000 WAIT 500", "token\n");
    let new = token();
    assert_eq!(ask(&format!("set px 95 fence {new}")), "OK\n");
    writeln!(input, "set px 101 fence {old}").expect("it has room");
    kill(pid, Signal::SIGCONT).expect("it is there");
    drop(input);
    let mut output = String::new();
    holder.stdout.take().expect("it is piped").read_to_string(&mut output).expect("text");
    assert!(holder.wait().expect("it is ours").success());
    assert!(output.contains(&format!("FENCED the token {old} of px is stale: {new} was granted since")), "{output}");
    assert_eq!(ask("get px"), "95\n");
}

fn cluster_check_counts_each_key_once(program: &Path, cluster: &LocalCluster) {
    let base = ports(cluster)[0];
    let writes: String = (0..100).map(|number| format!("SET key{number} v\n")).collect();
    tools::run(program, &["-p", &base.to_string()], &writes);
    for port in [base, base + 1] {
        let finished = tools::run(program, &["--cluster", "check", &format!("127.0.0.1:{port}")], "");
        assert!(finished.code == Some(0) && finished.output.contains("100 keys in 3 masters"), "{finished:?}");
    }
}
