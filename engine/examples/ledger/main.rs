//! A ledger that three replicas keep: two clerks move money at one time, and nothing is lost or made.
#![expect(clippy::disallowed_methods, reason = "this is a host: time and threads are its own")]

mod accounts;

use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use quorate_engine::config::Config;
use quorate_engine::embed::{Cluster, Handle};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::hosted::Maker;

use accounts::Accounts;

/// The key of the book: all inputs under it are executed one after the other.
const BOOK: &[u8] = b"book:1";
const NAMES: [&str; 4] = ["ann", "ben", "cleo", "dan"];

/// Sends an input or a question, and returns the reply.
fn ask(handle: &mut Handle, op: Op, words: &str) -> Result<String, Box<dyn Error>> {
    let command = Command { value: words.as_bytes(), ..Command::new(op, BOOK) };
    let reply = handle.submit(command)?.wait(Instant::now() + Duration::from_secs(5)).ok_or("timed out")??;
    match reply.answer() {
        Answer::Bulk(text) => Ok(String::from_utf8_lossy(text).into_owned()),
        other => Err(format!("{other:?}").into()),
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let config = Config { machine: Some(Maker::new(Accounts::default)), log_bytes: 16 << 20, ..Config::default() };
    let cluster = Cluster::builder().config(config).build()?;
    let mut desk = cluster.handle();
    for name in NAMES {
        ask(&mut desk, Op::Hosted, &format!("deposit {name} 1000"))?;
    }
    let clerks: Vec<_> = (0..2_usize)
        .map(|clerk| {
            let mut handle = cluster.handle();
            thread::spawn(move || {
                for step in 0..10_000_usize {
                    let (from, to) = (NAMES[step % 4], NAMES[(step + clerk) % 3]);
                    ask(&mut handle, Op::Hosted, &format!("transfer {from} {to} {}", 1 + step % 50))
                        .expect("an answer");
                }
            })
        })
        .collect();
    for clerk in clerks {
        clerk.join().expect("it does not panic");
    }
    for name in NAMES {
        println!("{name:>5} {:>5}", ask(&mut desk, Op::HostedInfo, name)?);
    }
    let sum = ask(&mut desk, Op::HostedInfo, "")?;
    let are_equal = cluster.stop().digests_agree();
    println!("  all {sum:>5}, equals deposits: {}; three equal replicas: {are_equal}", sum == "4000");
    if sum == "4000" && are_equal { Ok(()) } else { Err("the books do not add up".into()) }
}
