//! The RESP half of the example in `docs/extending.md`, and the test that its two files are all that a family needs.

use quorate_engine::Level;
use quorate_engine::machine::command::Command;
use quorate_engine::machine::extension::example;
use quorate_resp::Args;
use quorate_resp::plan::{Parts, Plan, PlanError, Request, unsigned};
use quorate_resp::render::Shape;
use quorate_resp::table::needs::{Check, Checked, Denial, Need};
use quorate_resp::table::{CommandRow, Flags, KeyFlags};

use crate::cpu::commands::{Family, LogArgs, row, text};
use crate::metrics::{Page, Scrape, whole};

pub(crate) static FAMILY: Family = Family { metrics: add_metrics, log_args: show, ..Family::of(ROWS) };

static ROWS: &[CommandRow] = &[
    row("example.swap", 4, &[Flags::WRITE])
        .one_key(&[KeyFlags::RW])
        .docs("0.1.5", "O(1)", "Replaces a string.")
        .planner(plan_swap)
        .needs(check_swap),
    row("example.count", -2, &[Flags::READONLY])
        .all_keys(&[KeyFlags::RO])
        .docs("0.1.5", "O(N)", "Counts keys.")
        .planner(|request, parts| parts.push_extension(&example::count(request.args.skip(1).iter())).map(|()| PLAN)),
];

const PLAN: Plan = Plan::Parts { level: Level::Commit, shape: Shape::Reply };

fn plan_swap(request: &Request<'_>, parts: &mut Parts) -> Result<Plan, PlanError> {
    let ttl_ns = unsigned(request.arg(3))?.try_into().map_err(|_| PlanError::NotInteger)?;
    parts.push_extension(&example::swap(request.key(), request.arg(2), ttl_ns)).map(|()| PLAN)
}

fn check_swap(args: Args<'_>, check: Check<'_>) -> Result<Checked, Denial> {
    if args[3] != *b"0" {
        check(Need::Command("expire"))?;
    }
    Ok(Checked::Partly)
}

fn add_metrics(scrape: &Scrape<'_>, page: &mut Page) {
    page.one("example_keys", "Keys led here", whole(scrape.led().map(|group| group.key_count as u64).sum()));
}

fn show<'a>(command: &Command<'a>) -> Option<LogArgs<'a>> {
    let args = || vec![text("EXAMPLE.SWAP"), command.key.into(), command.arguments().into(), text(command.time)];
    (command.descriptor().name == "example.swap").then(args)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::io::{Write, read_to_string};
    use std::net::{SocketAddr, TcpStream};
    use std::path::Path;
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use redis::{Connection, PushKind, Value};

    use super::example;
    use crate::config::Config;
    use crate::io::reservation::{Ports, address};
    use crate::node::{Birth, Node};

    /// Sends a request and returns its reply or error as text.
    fn ask(connection: &mut Connection, request: &str) -> String {
        let args: Vec<_> = request.split(' ').collect();
        format!("{:?}", redis::cmd(args[0]).arg(&args[1..]).query::<Value>(connection))
    }

    #[track_caller]
    fn expect(connection: &mut Connection, request: &str, part: &str) {
        let reply = ask(connection, request);
        assert!(reply.contains(part), "{request:.80}: {reply:.2000}");
    }

    #[track_caller]
    fn until(mut is_done: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !is_done() {
            assert!(Instant::now() < deadline);
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Starts a node, and returns it with the addresses of its listeners.
    fn start(data: &Path, ports: &Ports) -> (Node, [SocketAddr; 4]) {
        let addresses = [0, 100, 200, 300].map(|offset| address(ports.first() + offset));
        let [resp, native, peer, admin] = addresses;
        let config = format!(
            "[cluster]\nid = 'example'\npartitions = 1\nreplicas = 1\n\
             [node]\nid = 1\nmemory_max = '2 MiB'\ndata_dir = '{}'\n\
             [listen]\nresp = '{resp}'\nnative = '{native}'\npeer = '{peer}'\nadmin = '{admin}'\n",
            data.display()
        );
        (Node::start(Config::from_text("node.toml", &config).build().unwrap(), Birth::Create).unwrap(), addresses)
    }

    #[test]
    fn a_family_of_two_files_is_served_like_any_other() {
        example::enable();
        let data = std::env::temp_dir().join(format!("quorate-example-{}", std::process::id()));
        let ports = Ports::reserve(400).expect("a range of ports is free");
        let (node, [resp, .., admin]) = start(&data, &ports);
        let client = redis::Client::open(format!("redis://{resp}?protocol=resp3")).unwrap();
        let [own, other, user] = &mut [(); 3].map(|()| client.get_connection().unwrap());
        until(|| ask(own, "EXAMPLE.COUNT k").contains("int(0)"));

        expect(own, "EXAMPLE.SWAP k first 0", "nil");
        expect(own, "EXAMPLE.COUNT k elsewhere", "same slot");
        expect(own, "LOG READ 0 FROM 1", "EXAMPLE.SWAP");
        ["swap", "first"].into_iter().for_each(|part| expect(own, "XRANGE log:0 - +", part));
        let mut scrape = TcpStream::connect(admin).unwrap();
        scrape.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        assert!(read_to_string(scrape).unwrap().contains("\nquorate_example_keys 1"));

        check_invalidation_and_transactions(own, other);
        check_permissions(own, user);
        check_fencing(own, other);

        expect(own, "EXAMPLE.SWAP brief v 1000000", "nil");
        until(|| ask(own, "EXAMPLE.COUNT brief").contains("int(0)"));
        let large = "x".repeat(800 << 10);
        expect(own, &format!("EXAMPLE.SWAP one {large} 0"), "nil");
        expect(own, &format!("EXAMPLE.SWAP two {large} 0"), "nil");
        expect(own, &format!("EXAMPLE.SWAP three {large} 0"), "OOM");
        node.stop();
        std::fs::remove_dir_all(data).unwrap();
    }

    fn check_invalidation_and_transactions(own: &mut Connection, other: &mut Connection) {
        let (sender, pushes) = mpsc::channel();
        other.set_push_sender(sender);
        expect(other, "CLIENT TRACKING ON", "ok");
        expect(other, "EXAMPLE.COUNT {k}none k", "int(1)");
        expect(own, "EXAMPLE.SWAP k second 0", "first");
        until(|| {
            ask(other, "PING");
            let keys = [Value::Array(vec![Value::BulkString(b"k".to_vec())])];
            pushes.try_iter().any(|push| push.kind == PushKind::Invalidate && push.data == keys)
        });

        expect(other, "WATCH k", "ok");
        expect(own, "EXAMPLE.SWAP k third 0", "second");
        for outcome in ["nil", "third"] {
            expect(other, "MULTI", "ok");
            expect(other, "EXAMPLE.SWAP k fourth 0", "QUEUED");
            expect(other, "EXEC", outcome);
        }
    }

    fn check_permissions(own: &mut Connection, user: &mut Connection) {
        expect(own, "ACL SETUSER u on >secret +example.swap ~mine %W~k", "ok");
        expect(user, "AUTH u secret", "ok");
        expect(user, "EXAMPLE.SWAP mine v 0", "nil");
        expect(user, "EXAMPLE.SWAP k v 0", "access the 'k' key");
        expect(user, "EXAMPLE.SWAP mine v 1", "run the 'expire' command");
        expect(user, "EXAMPLE.COUNT mine", "run the 'example.count' command");
    }

    fn check_fencing(own: &mut Connection, other: &mut Connection) {
        let grant = redis::cmd("LEASE.GRANT").arg(&["k", "holder", "PX", "600000"]).query(other);
        let grant: HashMap<String, String> = grant.unwrap();
        expect(own, "EXAMPLE.SWAP k v 0", "LEASEREQUIRED");
        expect(other, &format!("LEASE.USE k {}", grant["token"]), "ok");
        expect(other, "EXAMPLE.SWAP k fifth 0", "fourth");
        expect(own, "LEASE.GRANT k holder PX 600000", "token");
        expect(other, "EXAMPLE.SWAP k v 0", "FENCED");
    }
}
