//! Nodes inside the test process that run state machines of its own.

mod operations;

mod repair;
mod saving;

use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use quorate::client::blocking::RequestError;
use quorate::client::{Submission, SubmitError};
use quorate::config::Config;
use quorate::machine::{Call, Context, Machine, Machines, RestoreError};
use quorate::node::{Birth, FailureKind, Handle, Node, Pending};
use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op};

use crate::admin::scrape;
use crate::daemons::{Cluster, DEADLINE, Shape, until};
use crate::leases::{field, granted, text};
use crate::resp::Reply;
use crate::stopping::ask;

/// The timers of the input `backlog`. They are slow while [`IS_BACKLOG_SLOW`], so that it lasts longer than any request.
const BACKLOG: RangeInclusive<u64> = 1_000_000..=1_200_000;
static IS_BACKLOG_SLOW: AtomicBool = AtomicBool::new(false);

/// Counts its inputs, in steps of its version. Some inputs make it misbehave.
struct Tally<const FIRST: u32, const LAST: u32> {
    count: u64,
    bytes: u64,
}

impl<const FIRST: u32, const LAST: u32> Machine for Tally<FIRST, LAST> {
    const NAME: &'static str = "tally";
    const VERSIONS: RangeInclusive<u32> = FIRST..=LAST;

    fn create(_version: u32) -> Self {
        Self { count: 0, bytes: 0 }
    }

    fn apply(&mut self, context: &mut Context<'_>, input: &[u8], reply: &mut Vec<u8>) {
        static UNREPLICATED: AtomicU64 = AtomicU64::new(1);
        match input {
            b"panic" => panic!("as asked"),
            b"differ" => self.count += UNREPLICATED.fetch_add(1, Ordering::Relaxed),
            b"publish" => _ = context.publish(b"tally", self.count.to_string().as_bytes()),
            b"grow" => self.bytes += 1 << 30,
            b"burst" => (0..=5000).for_each(|id| context.set_timer(id, Duration::ZERO)),
            b"backlog" => BACKLOG.for_each(|id| context.set_timer(id, Duration::ZERO)),
            b"now" => return reply.extend(context.now().as_millis().to_string().bytes()),
            b"later" => context.set_timer(1000, Duration::from_millis(300)),
            _ => self.count += u64::from(context.version()),
        }
        self.query(input, reply);
    }

    fn on_timer(&mut self, _context: &mut Context<'_>, id: u64) {
        self.count += id;
        if BACKLOG.contains(&id) && id.is_multiple_of(16) && IS_BACKLOG_SLOW.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn query(&self, _input: &[u8], reply: &mut Vec<u8>) {
        reply.extend(self.count.to_string().bytes());
    }

    fn snapshot(&self, _version: u32, out: &mut Vec<u8>) {
        out.extend(self.count.to_le_bytes());
    }

    fn restore(_version: u32, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Ok(Self { count: u64::from_le_bytes(snapshot.try_into()?), bytes: 0 })
    }

    fn used_bytes(&self) -> usize {
        usize::try_from(self.bytes).expect("a few gigabytes")
    }
}

fn tally<const FIRST: u32, const LAST: u32>() -> Machines {
    Machines::default().with::<Tally<FIRST, LAST>>()
}

fn start(cluster: &Cluster, id: u16, machines: Machines, birth: Birth) -> Node {
    let config = std::fs::read_to_string(cluster.folder().join(format!("node-{id}.toml"))).expect("a temporary file");
    let config = config + "[balance]\nfollow_clients = false\n";
    let settings = Config::from_text("node.toml", &config).build().expect("valid settings");
    Node::builder(settings).machines(machines).start(birth).expect("it starts")
}

pub(super) fn start_three(machines: &Machines) -> (Cluster, Vec<Node>) {
    start_three_as(Shape::three(), machines)
}

fn start_three_as(shape: Shape, machines: &Machines) -> (Cluster, Vec<Node>) {
    let cluster = Cluster::launch(&shape.core(&[1, 2, 3]).cpus(&[2, 1, 1]).partitions(4), &[false; 3]);
    let nodes: Vec<Node> = (1..=3).map(|id| start(&cluster, id, machines.clone(), Birth::Create)).collect();
    nodes.iter().for_each(|node| node.wait_until_ready(DEADLINE).expect("all nodes run"));
    (cluster, nodes)
}

fn call(handle: &Handle, call: Call<'_>) -> Result<String, String> {
    let reply = handle.call(&call).map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(reply.bytes().unwrap_or(b"nil")).into_owned())
}

fn input(handle: &Handle, key: &str, input: &str) -> Result<String, String> {
    call(handle, Call::new(key.as_bytes(), "tally", input.as_bytes()))
}

fn assert_error(result: Result<String, String>, code: &str) {
    assert!(result.as_ref().is_err_and(|text| text.starts_with(code)), "{result:?}");
}

#[test]
fn a_machine_takes_calls_from_rust_and_resp_with_ids_fences_and_timers() {
    let (cluster, mut nodes) = start_three(&tally::<1, 1>());
    let handle = nodes[2].handle();
    assert_eq!(call(&handle, Call::query(b"a", "tally", b"")), Ok("nil".into()));
    assert_eq!(input(&handle, "a", ""), Ok("1".into()));
    assert_eq!(ask(&cluster, 2, "MACHINE.CALL a tally x"), Reply::bulk("2"));

    let once = Call::new(b"a", "tally", b"x").with_id(b"order-7", Duration::from_secs(600)).unwrap();
    assert_eq!([call(&handle, once), call(&nodes[0].handle(), once)], [Ok("3".into()), Ok("3".into())]);
    assert_eq!(ask(&cluster, 1, "REQUEST.RUN a ID order-7 DO MACHINE.CALL a tally x"), Reply::bulk("3"));

    let token = granted(&ask(&cluster, 1, "LEASE.GRANT b holder EX 600"));
    assert_error(input(&handle, "b", ""), "LEASEREQUIRED");
    assert_eq!(ask(&cluster, 1, &format!("REQUEST.RUN b FENCE {token} DO MACHINE.CALL b tally x")), Reply::bulk("1"));

    assert!(ask(&cluster, 1, "MACHINE.CALL a other x").is_error("NOMACHINE"));
    assert!(ask(&cluster, 1, "MACHINE.CALL a no/name x").is_error("ERR"));
    assert!(handle.call(&Call::new(b"a", "no name", b"")).is_err());
    assert_eq!(text(&field(&field(&ask(&cluster, 1, "MACHINE STATUS"), "tally"), "state")), "active");
    let listed = format!("{:?}", ask(&cluster, 3, "MACHINE LIST"));
    assert_eq!(listed.matches(&format!("{:?}", Reply::bulk("tally"))).count(), 2);
    let running =
        || scrape(&cluster.admin(2)).get(r#"quorate_machine_instances{machine="tally",version="1"}"#).copied();
    until("it has both", || (running() == Some(2.0)).then_some(()));

    // Whichever node leads the key, the timer fires once.
    assert_eq!(input(&handle, "a", "later"), Ok("3".into()));
    nodes.remove(0).stop();
    until("the timer fires", || (ask(&cluster, 2, "MACHINE.QUERY a tally x") == Reply::bulk("1003")).then_some(()));
    assert_eq!(ask(&cluster, 2, "MACHINE.DEL a"), Reply::Int(1));
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn a_subscriber_gets_each_message_of_a_machine_once_when_its_leader_stops() {
    let (cluster, mut nodes) = start_three(&tally::<1, 1>());
    let leader = crate::coherence::leader_of(&cluster, "a");
    let mut subscriber = cluster.connect(leader % 3 + 1);
    subscriber.ask(&["SUBSCRIBE", "tally"]);
    let handle = nodes[usize::from(leader % 3)].handle();
    for count in ["1", "2", "3"] {
        assert_eq!(["", "publish"].map(|word| input(&handle, "a", word)), [Ok(count.into()), Ok(count.into())]);
        if count == "2" {
            nodes.remove(usize::from(leader - 1)).stop();
        }
        assert_eq!(subscriber.receive(), Reply::Array(["message", "tally", count].map(Reply::bulk).into()));
    }
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn a_machine_that_panics_differs_or_outgrows_its_limit_harms_only_its_instance() {
    let (cluster, nodes) = start_three(&tally::<1, 1>());
    let handle = nodes[0].handle();
    for (key, reason) in [("panic", "as asked"), ("grow", "limit"), ("differ", "differ")] {
        let (key, word) = (format!("{{slot}}{key}"), key);
        assert_eq!(input(&handle, &key, ""), Ok("1".into()));
        let misbehaved = input(&handle, &key, word);
        assert!(word == "differ" || misbehaved.is_err_and(|text| text.starts_with("MACHINEFAULT")), "{word}");
        let frozen = || input(&handle, &key, "").err().filter(|text| text.starts_with("FROZEN"));
        let error = until("it is frozen", frozen);
        assert!(error.contains(reason), "{error}");
    }
    assert_eq!(input(&handle, "{slot}sound", ""), Ok("1".into()));
    assert_eq!(ask(&cluster, 2, "SET {slot}plain 1"), Reply::ok());
    assert_eq!(ask(&cluster, 2, "MACHINE.DUMP {slot}panic"), Reply::Bulk(1_u64.to_le_bytes().to_vec()));
    assert_eq!(ask(&cluster, 2, "MACHINE.RESUME {slot}panic"), Reply::Int(1));
    assert_eq!(input(&handle, "{slot}panic", ""), Ok("2".into()));
    cluster.assert_equal(&[1, 2, 3]);
    assert!(nodes.iter().all(|node| node.handle().failure().is_none()));
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn a_version_rolls_out_and_a_node_without_it_stops_but_its_process_lives() {
    let (cluster, mut nodes) = start_three(&tally::<1, 1>());
    assert_eq!(input(&nodes[0].handle(), "a", ""), Ok("1".into()));
    let refusal = |line| format!("{:?}", ask(&cluster, 1, line));
    for id in 1..=3 {
        assert!(refusal("MACHINE ACTIVATE tally 2").contains("version 2 is missing"));
        nodes.remove(0).stop();
        nodes.push(start(&cluster, id, tally::<1, 2>(), Birth::Join));
        nodes[2].wait_until_ready(DEADLINE).unwrap();
    }
    assert_eq!(input(&nodes[0].handle(), "a", ""), Ok("2".into()));
    until("all have declared it", || (ask(&cluster, 1, "MACHINE ACTIVATE tally") == Reply::ok()).then_some(()));
    until("the idle instance is upgraded", || {
        (field(&ask(&cluster, 2, "MACHINE.INFO a"), "version") == Reply::Int(2)).then_some(())
    });
    assert_eq!(input(&nodes[0].handle(), "a", ""), Ok("4".into()));
    assert!(refusal("MACHINE ACTIVATE tally 1").contains("version 2 has been active"));

    nodes.pop().unwrap().stop();
    std::fs::remove_dir_all(crate::stopping::saved(&cluster, 3)).unwrap();
    for machines in [tally::<1, 1>(), Machines::default()] {
        let node = start(&cluster, 3, machines, Birth::Join);
        let handle = node.handle();
        let failure = handle.wait_until_stopped().unwrap();
        assert_eq!(failure.kind, FailureKind::MachineMissing);
        assert!(failure.message.contains("version 2 of state machine tally"), "{failure}");
        assert!(input(&handle, "a", "").unwrap_err().ends_with(&failure.message));
        assert!(node.wait_until_ready(DEADLINE).unwrap_err().to_string().contains(&failure.message));
        until("its listeners are closed", || cluster.try_status(3).is_none().then_some(()));
        node.stop();
    }
    assert_eq!(input(&nodes[0].handle(), "a", ""), Ok("6".into()));
    nodes.into_iter().for_each(Node::stop);
}

#[test]
fn requests_are_pipelined_polled_awaited_and_dropped() {
    let (_cluster, mut nodes) = start_three(&tally::<1, 1>());
    let handle = nodes[1].handle();
    for key in [b"a", b"b", b"c"] {
        let increment = Submission::new(Command { number: 1, ..Command::new(Op::Increment, key) });
        let mut requests: Vec<Pending> = std::iter::from_fn(|| handle.submit(&increment).ok()).collect();
        assert_eq!(handle.submit(&increment).err(), Some(RequestError::Submit(SubmitError::Full { window: 4096 })));
        let last = requests.pop().unwrap();
        // Every other one is dropped in flight, and takes effect all the same.
        for (count, request) in (1..).zip(requests).step_by(2) {
            assert_eq!(request.wait().unwrap().answer(), Some(Answer::Int(count)));
        }
        until("it is ready", || last.is_ready().then_some(()));
        assert_eq!(last.wait().unwrap().answer(), Some(Answer::Int(4096)));
    }

    let one = Call::new(b"d", "tally", b"");
    let _ = pin!(handle.submit_call(&one).unwrap()).poll(&mut std::task::Context::from_waker(Waker::noop()));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_eq!(runtime.block_on(handle.submit_call(&one).unwrap()).unwrap().bytes(), Some(&b"2"[..]));

    let stopping = std::thread::spawn(move || nodes.drain(..).for_each(Node::stop));
    assert_eq!(runtime.block_on(handle.stopped()), None);
    assert!(handle.submit_call(&one).is_err());
    stopping.join().unwrap();
}

#[test]
fn no_input_runs_ahead_of_a_due_timer() {
    let (_cluster, nodes) = start_three(&tally::<1, 1>());
    for (node, key) in nodes.iter().zip(["a", "b", "c"]) {
        assert_eq!(input(&node.handle(), key, "burst"), Ok("0".into()));
        assert_eq!(input(&node.handle(), key, ""), Ok(((0..=5000).sum::<u64>() + 1).to_string()));
    }
}

#[test]
fn the_timers_that_hold_up_a_handle_and_many_traders_do_not_hold_up_other_clients_of_the_slot() {
    // Requests wait for the whole backlog.
    let shape = Shape::three().set_text("limits", "request_timeout", "120 s");
    let (cluster, nodes) = start_three_as(shape, &tally::<1, 1>());
    for (id, node) in (1..).zip(&nodes) {
        let (handle, key) = (node.handle(), format!("{{a}}{id}"));
        let (mut feed, mut traders) = (cluster.connect(id), Vec::from_iter((0..140).map(|_| cluster.connect(id))));
        IS_BACKLOG_SLOW.store(true, Ordering::Relaxed);
        assert_eq!(input(&handle, &key, "backlog"), Ok("0".into()));
        let waiting = handle.submit_call(&Call::new(key.as_bytes(), "tally", b"")).unwrap();
        let later = handle.submit(&Submission::new(Command { value: b"later", ..Command::new(Op::Set, b"{a}") }));
        traders.iter_mut().for_each(|it| it.send_bytes(format!("MACHINE.CALL {key} tally now\r\n").as_bytes()));
        // At least the last of them arrives after all those writes.
        (0..5).for_each(|_| assert_eq!(feed.ask(&["SET", "{a}", "meanwhile"]), Reply::ok()));
        assert!(!waiting.is_ready() && !later.as_ref().unwrap().is_ready(), "node {id}");
        IS_BACKLOG_SLOW.store(false, Ordering::Relaxed);
        let count = (BACKLOG.sum::<u64>() + 1).to_string();
        assert_eq!(waiting.wait().unwrap().bytes(), Some(count.as_bytes()));
        later.unwrap().wait().unwrap();
        traders.iter_mut().for_each(|it| assert!(matches!(it.receive(), Reply::Bulk(_))));
        assert_eq!(ask(&cluster, id, "GET {a}"), Reply::bulk("later"));
    }
}

#[test]
fn an_idle_instance_keeps_its_time_when_its_leader_moves() {
    let (cluster, nodes) = start_three(&tally::<1, 1>());
    // Key `b` is in the first of the four partitions.
    let group = || cluster.status(1).groups.swap_remove(0);
    let age_ms = || input(&nodes[0].handle(), "b", "now").unwrap().parse::<u64>().unwrap();
    assert_eq!(age_ms(), 0);
    let before = group();
    until("the leader has logged its clock for a while", || (group().commit >= before.commit + 30).then_some(()));
    let next = before.leader % 3 + 1;
    until("the leader has moved", || {
        ask(&cluster, 1, &format!("PARTITION MOVE 0 LEADER {next}"));
        (group().leader == next).then_some(())
    });
    assert!(age_ms() >= 2_000);
}
