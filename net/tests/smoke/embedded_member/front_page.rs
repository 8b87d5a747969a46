//! The member that opens `docs/embedding.md` and the front page of `quorate-server`, and a test that runs it.

use std::{env, error::Error, fs, io, time::Duration};

use quorate_server::client::follow::{StreamCursor, StreamId};
use quorate_server::config::Config;
use quorate_server::machine::{Call, Context, Machine, OutputStream, RestoreError};
use quorate_server::node::{Birth, Handle, Node};

fn main() -> Result<(), Box<dyn Error>> {
    let path = env::args().nth(1).ok_or("usage: member CONFIG [--create]")?;
    let birth = if env::args().any(|argument| argument == "--create") { Birth::Create } else { Birth::Join };
    let settings = Config::from_text(&path, &fs::read_to_string(&path)?).build()?;
    let node = Node::builder(settings).machine::<Book>().start(birth)?;
    node.wait_until_ready(Duration::from_secs(60))?;

    trade(&node.handle())?;

    io::stdin().read_line(&mut String::new())?; // the node serves until you press Enter
    node.stop(); // hands its groups over to the other members
    Ok(())
}

/// Sets a price, sends two orders and prints the fills. Returns the id of the last fill.
fn trade(handle: &Handle) -> Result<StreamId, Box<dyn Error>> {
    handle.set(b"px:ACME", b"100.25")?; // returns once a quorum holds it
    handle.call(&Call::new(b"{ACME}", "book", b"SELL"))?;
    handle.call(&Call::new(b"{ACME}", "book", b"BUY"))?;

    let mut fills = StreamCursor::new(b"{ACME}:fills", StreamId::ZERO);
    while let Some(fill) = handle.follow(&mut fills, Duration::from_secs(1))? {
        println!("fill {}: {} lot", fill.id, fill.field("lots").unwrap_or_default().escape_ascii());
    }
    Ok(fills.position())
}

/// The state that every member replicates: how many lots are for sale.
struct Book(u64);

impl Machine for Book {
    const NAME: &'static str = "book";

    fn create(_version: u32) -> Self {
        Self(0)
    }

    fn output_streams(_version: u32, key: &[u8]) -> Vec<OutputStream> {
        vec![OutputStream::new([key, b":fills"].concat(), 10_000)]
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        match input {
            b"SELL" => self.0 += 1,
            b"BUY" if self.0 > 0 => {
                self.0 -= 1;
                context.append(0, &[(b"lots", b"1")]);
            }
            _ => return reply.extend(b"REJECTED"),
        }
        reply.extend(b"ACCEPTED");
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.0.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self(u64::from_le_bytes(snapshot.try_into()?)))
    }

    fn used_bytes(&self) -> usize {
        size_of::<Self>()
    }
}

#[test]
fn the_member_sets_a_price_and_follows_its_fill() -> Result<(), Box<dyn Error>> {
    use crate::daemons::{Cluster, DEADLINE, Shape};

    let cluster = Cluster::launch(&Shape::three().small_log().patient(), &[false; 3]);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let toml = fs::read_to_string(cluster.folder().join(format!("node-{id}.toml")))?;
        let settings = Config::from_text("node.toml", &toml).build()?;
        nodes.push(Node::builder(settings).machine::<Book>().start(Birth::Create)?);
    }
    nodes.iter().try_for_each(|node| node.wait_until_ready(DEADLINE))?;

    assert_eq!(trade(&nodes[0].handle())?, StreamId(1, 0));
    assert_eq!(nodes[1].handle().get(b"px:ACME")?, Some(b"100.25".to_vec()));
    nodes.into_iter().for_each(Node::stop);
    Ok(())
}

#[test]
fn both_pages_show_this_member() {
    let guide = include_str!("../../../../docs/embedding.md");
    let member = guide.split("```").find_map(|block| block.strip_prefix("rust,no_run\n")).expect("an example");
    assert!(include_str!("front_page.rs").contains(member), "docs/embedding.md has another member");

    let comment: Vec<String> = member.lines().map(|line| format!("//! {line}").trim_end().to_owned()).collect();
    assert!(
        include_str!("../../../server/src/lib.rs").contains(&comment.join("\n")),
        "the front page has another member"
    );
}
