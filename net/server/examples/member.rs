//! A service that is itself a member of a cluster: its writes are replicated to the other nodes, and outlive the process.
//!
//! ```sh
//! cargo run --release -p quorate-server --example member -- node1.toml --create
//! ```
//!
//! The file is that of `quorate start`. The other members can be daemons or further copies of this program.

use std::error::Error;

use quorate_engine::machine::command::{Command, Op};
use quorate_server::config::Config;
use quorate_server::node::{Birth, Node};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (path, birth) = match arguments.as_slice() {
        [path] => (path, Birth::Join),
        [path, flag] if flag == "--create" => (path, Birth::Create),
        _ => return Err("usage: member CONFIG [--create]".into()),
    };
    let settings =
        Config::from_text(path, &std::fs::read_to_string(path)?).build().map_err(|errors| errors.to_string())?;
    let node = Node::start(settings, birth)?;
    let handle = node.handle();

    println!("type a word to count it; end with Ctrl-D");
    for line in std::io::stdin().lines() {
        let key = format!("count:{}", line?.trim());
        match handle.execute(&Command { number: 1, ..Command::new(Op::Increment, key.as_bytes()) }) {
            Ok(response) => println!("{key} = {:?}, held by a quorum", response.value),
            Err(error) => eprintln!("{key}: {error}"),
        }
    }

    // Hands its groups over to the other members.
    node.stop();
    Ok(())
}
