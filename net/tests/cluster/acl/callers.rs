//! Machines and the waiting list see who has sent a write, through every node and on both protocols.

use std::ops::RangeInclusive;
use std::time::Duration;

use quorate::client::blocking::Client;
use quorate::config::Config;
use quorate::machine::{Call, Context, Machine, Machines, RestoreError};
use quorate::node::{Birth, Node};
use quorate_engine::feature::UpgradeStage;
use quorate_engine::machine::application::{ApplicationId, Contents};
use quorate_engine::machine::caller;
use quorate_engine::machine::carried::Carried;
use quorate_engine::machine::command::{Command, Flags, Op};
use quorate_engine::machine::pending::{PendingVerb, Said};

use super::{PASSWORD, create, log_in, log_in_natively};
use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::leases::{field, granted, text};
use crate::redis_tools::ask;
use crate::resp::{Reply, Resp};

/// Replies with its caller.
struct Who;

impl Machine for Who {
    const NAME: &'static str = "who";
    const VERSIONS: RangeInclusive<u32> = 1..=1;

    fn create(_version: u32) -> Self {
        Self
    }

    fn apply(&mut self, context: &mut Context<'_>, _input: &[u8], reply: &mut Vec<u8>) {
        context.set_timer(0, Duration::ZERO);
        reply.extend(context.user().unwrap_or("nobody").bytes());
    }

    fn on_timer(&mut self, context: &mut Context<'_>, _id: u64) {
        assert_eq!(context.user(), None, "also in the entry of an input");
    }

    fn query(&self, _input: &[u8], _reply: &mut Vec<u8>) {}

    fn snapshot(&self, _version: u32, _out: &mut Vec<u8>) {}

    fn restore(_version: u32, _snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self)
    }

    fn used_bytes(&self) -> usize {
        0
    }
}

fn start() -> (Cluster, [Node; 3]) {
    let cluster = Cluster::launch(&Shape::three().core(&[1, 2, 3]), &[false; 3]);
    let nodes = [1, 2, 3].map(|id| {
        let config = std::fs::read_to_string(cluster.folder().join(format!("node-{id}.toml"))).unwrap();
        let settings = Config::from_text("node.toml", &config).build().unwrap();
        Node::builder(settings).machines(Machines::default().with::<Who>()).start(Birth::Create).unwrap()
    });
    nodes.iter().for_each(|node| node.wait_until_ready(DEADLINE).unwrap());
    create(&cluster, "ann", "~* +@all");
    create(&cluster, "bob", "~* +@all");
    (cluster, nodes)
}

fn assert_refused(client: &mut Client, command: &Command<'_>, code: &str) {
    let error = client.execute(command).and_then(|response| response.into_optional()).unwrap_err().to_string();
    assert!(error.contains(code), "{error}");
}

#[test]
fn a_machine_sees_its_caller_whose_request_ids_are_its_own() {
    let (cluster, nodes) = start();
    let call = Call::new(b"k", "who", b"x");
    let reply = until("the machine is active", || nodes[0].handle().call(&call).ok());
    assert_eq!(reply.bytes().unwrap_or(b"nil"), b"nobody");
    let token = granted(&ask(&mut cluster.connect(1), "LEASE.GRANT f holder EX 600"));
    let (once, fenced) =
        ("REQUEST.RUN k ID 7 DO MACHINE.CALL k who x", format!("REQUEST.RUN f FENCE {token} DO MACHINE.CALL f who x"));
    let mut buffer = Vec::new();
    let retry = call.with_id(b"7", Duration::from_secs(600)).unwrap().command(&mut buffer);
    for node in 1..=3 {
        let [mut ann, mut bob] = ["ann", "bob"].map(|user| log_in(&cluster, node, user));
        for line in ["MACHINE.CALL k who x", once, fenced.as_str()] {
            assert_eq!(ask(&mut ann, line), Reply::bulk("ann"), "{line}");
        }
        assert_eq!(ask(&mut cluster.connect(node), "MACHINE.CALL k who x"), Reply::bulk("nobody"));
        assert_eq!(ask(&mut bob, once), Reply::bulk("bob"));

        let [mut ann, mut bob] = ["ann", "bob"].map(|user| log_in_natively(&cluster, node, user));
        bob.set_direct_routing(false);
        assert_eq!(bob.call(b"k", "who", b"x").unwrap(), b"bob");
        assert_eq!(ann.execute(&retry).unwrap().into_optional().unwrap().unwrap(), b"ann");
        assert_eq!(bob.execute(&retry).unwrap().into_optional().unwrap().unwrap(), b"bob");
    }

    let stated = caller::attribute(&call.encode().command(), Some("ann"), UpgradeStage::Pending).unwrap();
    for mut client in [log_in_natively(&cluster, 1, "bob"), Client::connect(cluster.client(1)).unwrap()] {
        assert_refused(&mut client, &Command::check(&stated).unwrap(), "NOPERM");
        assert_refused(&mut client, &Carried { fence: None, request: Some(retry.key) }.around(&stated), "NOPERM");
    }
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn an_authenticated_party_responds_only_as_its_own_user() {
    let (cluster, nodes) = start();
    let state = |reply: Reply| text(&field(&reply, "state"));
    let (admin, ann) = (&mut cluster.connect(1), &mut log_in(&cluster, 2, "ann"));
    assert_eq!(state(ask(admin, "WAITLIST.SUBMIT w 1 p NEED ALL AUTHENTICATED OF ann,bob")), "PENDING");
    assert!(ask(ann, "WAITLIST.SUBMIT w 1 p NEED ALL OF ann,bob").is_error("DUPLICATE"));
    for line in
        ["WAITLIST.CONFIRM w 1 bob", "WAITLIST.CONFIRM w 1 bob REJECT no", "REQUEST.RUN w DO WAITLIST.CONFIRM w 1 bob"]
    {
        assert!(ask(ann, line).is_error("NOPERM"), "{line}");
        assert!(ask(admin, line).is_error("NOPERM"), "{line}");
    }
    assert!(ann.ask(&["EVAL", "return redis.call('WAITLIST.CONFIRM', KEYS[1], '1', 'bob')", "1", "w"]).is_error("ERR"));

    let mut value = Vec::new();
    Said { id: b"1", by: b"bob", refusal: None, fields: b"" }.encode(&mut value);
    let confirm =
        Command { flags: Flags(PendingVerb::Confirm as u8), value: &value, ..Command::new(Op::Pending, b"w") };
    let (stated, mut native) =
        (caller::attribute(&confirm, Some("bob"), UpgradeStage::Pending).unwrap(), log_in_natively(&cluster, 2, "ann"));
    assert_refused(&mut native, &confirm, "NOPERM");
    assert_refused(&mut native, &Command::check(&stated).unwrap(), "NOPERM");

    assert_eq!(state(ask(ann, "WAITLIST.CONFIRM w 1 ann")), "PENDING");
    log_in(&cluster, 3, "bob");
    log_in_natively(&cluster, 3, "bob").execute(&confirm).unwrap();
    assert_eq!(state(ask(admin, "WAITLIST.GET w 1")), "APPROVED");
    nodes.into_iter().for_each(Node::stop);
}

fn start_daemons(shape: &Shape) -> Cluster {
    let cluster = Cluster::start(shape);
    create(&cluster, "ann", "~* +@all");
    create(&cluster, "bob", "~* +@all");
    cluster
}

#[test]
fn a_named_user_responds_for_another_party_only_if_the_request_is_delegated() {
    let cluster = start_daemons(&Shape::one());
    let state = |reply: Reply| text(&field(&reply, "state"));
    let (admin, ann) = (&mut cluster.connect(1), &mut log_in(&cluster, 1, "ann"));
    assert_eq!(state(ask(ann, "WAITLIST.SUBMIT w 1 p NEED 2")), "PENDING");
    assert_eq!(state(ask(ann, "WAITLIST.CONFIRM w 1 ann")), "PENDING");
    for line in [
        "WAITLIST.CONFIRM w 1 bob",
        "WAITLIST.CONFIRM w 1 eve REJECT no",
        "REQUEST.RUN w ID 1 DO WAITLIST.CONFIRM w 1 bob",
    ] {
        assert!(ask(ann, line).is_error("NOPERM"), "{line}");
    }
    let mut value = Vec::new();
    Said { id: b"1", by: b"bob", refusal: None, fields: b"" }.encode(&mut value);
    let confirm =
        Command { flags: Flags(PendingVerb::Confirm as u8), value: &value, ..Command::new(Op::Pending, b"w") };
    assert_refused(&mut log_in_natively(&cluster, 1, "ann"), &confirm, "NOPERM");
    assert_eq!(state(ask(admin, "WAITLIST.GET w 1")), "PENDING");
    assert_eq!(state(ask(admin, "WAITLIST.CONFIRM w 1 bob")), "APPROVED");

    assert!(ask(ann, "WAITLIST.SUBMIT w 2 p NEED 1 DELEGATED AUTHENTICATED").is_error("ERR"));
    assert_eq!(state(ask(ann, "WAITLIST.SUBMIT w 2 p NEED 1 DELEGATED")), "PENDING");
    assert_eq!(state(ask(ann, "WAITLIST.CONFIRM w 2 bob")), "APPROVED");
}

#[test]
fn a_named_user_cancels_only_its_own_requests_and_delegated_ones() {
    let cluster = start_daemons(&Shape::one());
    let state = |reply: Reply| text(&field(&reply, "state"));
    let (admin, ann, bob) = (&mut cluster.connect(1), &mut log_in(&cluster, 1, "ann"), &mut log_in(&cluster, 1, "bob"));
    for terms in ["1 p NEED 1", "2 p NEED 1", "3 p NEED 1 DELEGATED"] {
        assert_eq!(state(ask(ann, &format!("WAITLIST.SUBMIT w {terms}"))), "PENDING");
    }
    assert_eq!(state(ask(admin, "WAITLIST.SUBMIT w 4 p NEED 1")), "PENDING");
    for line in ["WAITLIST.CANCEL w 1", "REQUEST.RUN w ID 1 DO WAITLIST.CANCEL w 1", "WAITLIST.CANCEL w 4"] {
        assert!(ask(bob, line).is_error("NOPERM"), "{line}");
    }
    let cancel = Command { flags: Flags(PendingVerb::Cancel as u8), value: b"1", ..Command::new(Op::Pending, b"w") };
    let stated = caller::attribute(&cancel, Some("ann"), UpgradeStage::Finalized).unwrap();
    let mut native = log_in_natively(&cluster, 1, "bob");
    assert_refused(&mut native, &cancel, "NOPERM");
    assert_refused(&mut native, &Command::check(&stated).unwrap(), "NOPERM");
    assert_eq!(state(ask(admin, "WAITLIST.GET w 1")), "PENDING");

    assert_eq!(state(ask(ann, "WAITLIST.CANCEL w 1")), "CANCELLED");
    assert_eq!(state(ask(admin, "WAITLIST.CANCEL w 2")), "CANCELLED");
    assert_eq!(state(ask(bob, "WAITLIST.CANCEL w 3")), "CANCELLED");
}

#[test]
fn request_ids_and_sources_belong_to_their_user_on_every_protocol() {
    let cluster = start_daemons(&Shape::three().standalone());
    let mut increment = Vec::new();
    Command { number: 1, ..Command::new(Op::Increment, b"native") }.encode_into(&mut increment);
    let id = ApplicationId::encode(b"native", b"order-1", Contents::default(), Duration::from_secs(600)).unwrap();
    let [by_id, by_number] =
        [&id[..], b"feed#1"].map(|id| Carried { fence: None, request: Some(id) }.around(&increment));
    for node in 1..=3 {
        for (count, user) in (1..).zip([None, Some("ann"), Some("bob")]) {
            let mut resp = user.map_or_else(|| cluster.connect(node), |user| log_in(&cluster, node, user));
            let mut standalone = Resp::try_connect(&cluster.standalone(node)).unwrap();
            user.inspect(|user| assert_eq!(standalone.ask(&["AUTH", user, PASSWORD]), Reply::ok()));
            for client in [&mut resp, &mut standalone] {
                assert_eq!(ask(client, "REQUEST.RUN sold ID order-1 DO INCR sold"), Reply::Int(count));
                let replies = ["MULTI", "REQUEST.RUN t ID order-2 DO INCR t", "EXEC"].map(|line| ask(client, line));
                assert_eq!(replies[2], Reply::Array(vec![Reply::Int(count)]));
            }
            ask(&mut resp, "REQUEST.ID feed#1");
            let expected = if node == 1 { Reply::Int(count) } else { Reply::Word("DUPLICATE".into()) };
            assert_eq!(ask(&mut resp, "INCR goals"), expected);
            ask(&mut resp, "REQUEST.ID feed#1");
            assert!(ask(&mut resp, "INCRBY goals 5").is_error("DUPLICATE"));

            let connect = || Client::connect(cluster.client(node)).unwrap();
            let mut native = user.map_or_else(connect, |user| log_in_natively(&cluster, node, user));
            native.execute(&by_id).unwrap();
            native.execute(&by_number).unwrap();
            let stated = caller::attribute(&by_id, Some("ann"), UpgradeStage::Finalized).unwrap();
            assert_refused(&mut native, &Command::check(&stated).unwrap(), "NOPERM");
        }
    }
    assert_eq!(ask(&mut cluster.connect(1), "GET native"), Reply::bulk("6"));
}
