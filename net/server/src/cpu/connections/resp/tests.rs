//! Drives one connection by hand. The shard only orders its requests; each test supplies the responses.

use quorate_engine::config::Config;
use quorate_engine::engine::Engine;
use quorate_engine::feature::UpgradeStage;
use quorate_engine::ids::{Incarnation, NodeId, ReplicaId};
use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::scheduler::Budget;
use quorate_engine::serving::{Code, Failed, KeyRules, Response};
use quorate_engine::slots::SlotMap;
use quorate_engine::versions::Versions;
use quorate_resp::database::{Database, Prefixer};
use quorate_resp::plan::{Context, Parts, Plan};
use quorate_resp::session::{
    AclLogEntry, AclLogRecord, ClientRecord, ConfigError, Password, Pause, RoleReport, ServerView, Settings,
};
use quorate_resp::{Args, Parsed, Parser, Trust};

use super::finish::Finish;
use super::gates::{self, Gate, Messaging, Stall};
use super::input::Translation;
use super::output::{AfterReply, Immediate};
use super::parting::Closing;
use super::rendering::Rendering;
use super::tasks::{NotStarted, Planned, Submission};
use super::*;
use crate::cpu::commands::{self, CATALOG};
use crate::cpu::origin::Shard;

struct Client {
    resp: Resp,
    shard: Shard,
    moment: Moment,
    output: Vec<u8>,
}

impl Client {
    fn new(scope: Scope) -> Self {
        let (now, own) = (Instant(0), ReplicaId { node: NodeId(1), incarnation: Incarnation(1) });
        let engine = Engine::new(Config::default().build().unwrap(), own, Vec::new());
        let session = commands::session(ClientRecord::new(1, String::new(), String::new(), 0), &NoServer);
        let setup = Setup {
            scope,
            is_cluster_client: scope == Scope::Shard,
            is_ordered: false,
            topology: Topology::Unknown(0),
            request_limits: Limits::default(),
            pipeline_len_max: 4,
            log_bytes: 4 << 20,
            held_bytes_max: 1024,
            held_counter: Rc::default(),
            wall_clock: || 0,
        };
        Self {
            resp: Resp::new(now, session, setup),
            shard: Shard::new(engine, Versions::new(""), SlotMap::new(1).unwrap(), KeyRules::default()),
            moment: Moment { now, stage: Stage::Serving, stage_since: now, is_stopping: false },
            output: Vec::new(),
        }
    }

    /// Receives inline requests. Returns how many of them and of the stalled ones have passed the gates.
    fn send(&mut self, text: &str) -> usize {
        let Some(mut reader) = self.resp.begin_input(self.moment, text.as_bytes()) else { return 0 };
        let mut count = 0;
        let result = reader.feed(text.as_bytes(), |next, bytes, start, has_more| {
            loop {
                let rest = &bytes[*start..];
                self.resp.before_parsing(rest, false, |_| true)?;
                let Parsed::Complete { consumed } = self.resp.parse(&mut next.parser, rest, has_more) else {
                    return Ok(());
                };
                self.handle(next.parser.args(rest))?;
                *start += consumed;
                count += 1;
            }
        });
        if !self.resp.end_input(reader, result) {
            self.resp.defer_close();
        }
        self.resp.end_batch(|| 0, |_, _| false);
        count
    }

    fn handle(&mut self, args: Args<'_>) -> Result<(), Stall> {
        let (resp, row, now) = (&mut self.resp, CATALOG.resolve(args).unwrap(), self.moment.now);
        resp.before_session(Some(row))?;
        if gates::follows_messages(row, args) && resp.may_begin_following() {
            resp.begin_following();
            resp.expect(Waiting::new(Finish::Encoded, replies::Parts::One));
        }
        resp.before_following()?;
        resp.before_planning(self.moment, row, |_| false)?;
        if let Some(text) = resp.redirect(row, args, |_| Some("MOVED".into())) {
            resp.format().encoder(&mut self.output).error(&text);
            return Ok(());
        }
        let (map, mut parts) = (SlotMap::new(1).unwrap(), Parts::at(UpgradeStage::Finalized));
        let plan = row.plan(args, &Context { map, wall_now_ns: 0, random: 0 }, &mut parts).unwrap();
        if matches!(plan, Plan::Elsewhere) {
            return resp.before_serving(row, args, Messaging::Ready);
        }
        let planned = Planned { plan, parts: &parts, row, key: b"", is_tracked: false, groups: None };
        let mut request = Submission::new(&planned, self.shard.table(), map);
        let refusal = match request.timeout() {
            Some(_) => resp.start_blocking(now, self.shard.table(), &request, &mut Vec::new()).err(),
            None => resp.start(now, &self.shard, &mut request, true).err(),
        };
        match refusal {
            None => Ok(()),
            Some(NotStarted::Stalled(stall)) => Err(stall),
            Some(NotStarted::Refused(text)) => panic!("{text}"),
        }
    }

    /// Answers a request with an error that names its sequence number.
    fn answer(&mut self, sequence: u64) -> AfterReply {
        let response = Response::Failed(Failed::refused(Code::Unavailable, format!("ERR {sequence}")));
        self.resp.record(sequence, 0, &response, |_| {}).unwrap();
        if sequence == self.resp.replies.first() {
            assert!(self.resp.write_replies(&response, 0, &mut self.output, |_, _| false));
        } else {
            self.resp.hold_reply(sequence, &response);
        }
        self.resp.end_reply()
    }

    fn wait(&mut self, millis: u64) {
        self.moment.now = self.moment.now.saturating_add(Duration::from_millis(millis));
    }

    fn advance_closing(&mut self) -> Closing {
        self.moment.stage = Stage::Closing;
        self.resp.advance_closing(self.moment, 0)
    }
}

#[test]
fn each_gate_alone_holds_a_request_until_the_oldest_reply() {
    for gate in Gate::ALL {
        let pipelines: &[&str] = match gate {
            Gate::Parsing => &["GET a\nGET b\nGET c\nGET d\nGET e\n"],
            Gate::Session => &["GET a\nHELLO 3\n", "GET a\nSELECT 1\n", "BLPOP q 0\nSET a 1\n"],
            Gate::Following => &["SUBSCRIBE c\n"],
            Gate::Planning => &["SET a 1\nPUBLISH c x\n", "GET a\nCLIENT TOKEN\n"],
            Gate::Serving => &["SET a 1\nINFO server\nINFO keyspace\n"],
            Gate::Blocking => &["GET a\nBLPOP q 0\n"],
            Gate::Submitting => &["GET a\nSET b 1\nSET a 1\n"],
        };
        for pipeline in pipelines {
            let (mut client, len) = (Client::new(Scope::Standalone), pipeline.lines().count());
            assert_eq!((client.send(pipeline), client.send("")), (len - 1, 0), "{pipeline}");
            assert_eq!((client.answer(0), client.send("")), (AfterReply::Resume, 1), "{pipeline}");
            let _removed = gate.remove();
            assert_eq!(Client::new(Scope::Standalone).send(pipeline), len, "without {gate:?}: {pipeline}");
        }
    }
}

#[test]
fn a_stage_holds_only_its_own_commands_and_a_stop_holds_them_for_a_limited_time() {
    for (stage, pipeline, passed, passed_later) in [
        (Stage::Starting, "INFO\nCLUSTER SHARDS\n", 1, 0),
        (Stage::Starting, "SSUBSCRIBE c\nGET a\n", 1, 0),
        (Stage::HandingOver, "INFO\nGET a\n", 0, 2),
        (Stage::Forwarding, "GET a\nCLUSTER NODES\nCLUSTER SLOTS\n", 2, 1),
    ] {
        let mut client = Client::new(Scope::Shard);
        client.moment.stage = stage;
        assert_eq!(client.send(pipeline), passed, "{pipeline}");
        client.wait(2000);
        assert_eq!(client.send(""), passed_later, "{pipeline}");
    }
}

#[test]
fn replies_are_held_until_the_earlier_ones_are_written() {
    let mut client = Client::new(Scope::Cluster);
    assert_eq!(client.send("GET a\nGET b\n"), 2);
    assert_eq!(client.resp.route_immediate(), Immediate::Held);
    client.resp.hold_immediate(|out| out.simple("PONG"));
    client.answer(1);
    assert!(client.output.is_empty());
    client.answer(0);
    assert_eq!(client.output, b"-ERR 0\r\n-ERR 1\r\n+PONG\r\n");
    assert_eq!(client.resp.route_immediate(), Immediate::Flushed);
}

#[test]
fn a_large_reply_is_rendered_in_slices_and_keeps_its_place() {
    let (mut client, mut answer) = (Client::new(Scope::Cluster), Vec::new());
    let mut sink = AnswerSink::into(&mut answer);
    sink.array(30_000);
    (0..30_000).for_each(|_| sink.bulk(b"m"));
    assert_eq!(client.send("LRANGE l 0 -1\nGET a\n"), 2);
    let mut rendering = Rendering::begin(&mut client.resp, 0, &Response::of_node(&answer)).unwrap();
    assert_eq!((client.resp.replies.held_bytes(), client.send("GET b\n")), (answer.len(), 0));
    client.answer(1);
    assert!((1..).find(|_| rendering.advance(&mut Budget::of_steps(10))) > Some(50));
    assert_eq!((rendering.end(&mut client.resp), client.output.len()), (0, 0));
    client.resp.write_replies(&Response::of_node(&[]), 0, &mut client.output, |_, _| false);
    assert!(client.output == format!("*30000\r\n{}-ERR 1\r\n", "$1\r\nm\r\n".repeat(30_000)).as_bytes());
    assert_eq!(
        (client.resp.end_reply(), client.resp.replies.held_bytes(), client.send("")),
        (AfterReply::Resume, 0, 1)
    );
}

#[test]
fn no_request_overtakes_the_unsent_parts_of_another() {
    let (mut client, mut parser, line) = (Client::new(Scope::Cluster), Parser::new(Limits::default()), b"DEL a b\n");
    assert_eq!(parser.parse(line, Trust::Authenticated), Parsed::Complete { consumed: line.len() });
    let (args, map, mut parts) = (parser.args(line), SlotMap::new(1).unwrap(), Parts::default());
    let row = CATALOG.resolve(args).unwrap();
    let plan = row.plan(args, &Context { map, wall_now_ns: 0, random: 0 }, &mut parts).unwrap();
    let planned = Planned { plan, parts: &parts, row, key: b"", is_tracked: false, groups: None };
    client.resp.keep_unsent(Box::new(Unsent::new(&Submission::new(&planned, client.shard.table(), map), 0, 1)));
    assert_eq!(client.send("SET b 1\n"), 0);
    client.resp.take_unsent().unwrap().resume((&mut client.shard, map), |shard, request| {
        assert_eq!(client.resp.task(shard.table(), request, 1, &mut Vec::new()).bytes, parts.get(1).command);
    });
    assert_eq!(client.send(""), 1);
}

#[test]
fn a_pipeline_that_has_begun_is_not_redirected() {
    let mut client = Client::new(Scope::Shard);
    assert_eq!(client.send("GET a\nGET"), 1);
    client.moment.stage = Stage::Redirecting;
    assert_eq!((client.send(" b\n"), client.resp.replies.len()), (1, 2));
    assert_eq!((client.send("GET c\n"), client.resp.replies.len()), (1, 2));
    assert_eq!(client.output, b"-MOVED\r\n");
}

#[test]
fn a_stop_executes_a_whole_pipeline_and_nothing_after_it() {
    let mut client = Client::new(Scope::Cluster);
    for piece in ["SET a 1\n", "SET b 1\n"] {
        assert_eq!((client.advance_closing(), client.send(piece)), (Closing::default(), 0));
        client.wait(199);
    }
    client.wait(1);
    assert_eq!(client.advance_closing(), Closing { resumes: true, closes: false });
    assert_eq!((client.send(""), client.send("SET c 1\n")), (2, 0));
    assert!(!client.resp.has_left());
    assert_eq!((client.answer(1), client.answer(0)), (AfterReply::Nothing, AfterReply::Close));
}

#[test]
fn a_stop_ends_a_lone_blocked_pop_without_a_reply() {
    let mut client = Client::new(Scope::Cluster);
    assert_eq!((client.send("BLPOP q 0\n"), client.advance_closing()), (1, Closing::default()));
    assert!(!client.resp.must_unblock(Stage::Closing));
    client.wait(200);
    assert!(client.advance_closing().closes && client.resp.defer_close() && client.resp.must_unblock(Stage::Closing));
    client.resp.interrupt(0);
    assert_eq!((client.answer(0), client.output.len()), (AfterReply::Close, 0));
}

#[test]
fn a_short_stalled_request_keeps_its_translation_until_it_is_handled() {
    let (mut translation, mut prefixer, database) = (Translation::default(), Prefixer::default(), Database::default());
    let mut stall = |translation: &mut Translation, text: &str| {
        let mut parser = Parser::new(Limits::default());
        assert_eq!(parser.parse(text.as_bytes(), Trust::Authenticated), Parsed::Complete { consumed: text.len() });
        let args = parser.args(text.as_bytes());
        prefixer.apply((database, 100), &CATALOG, (CATALOG.resolve(args).unwrap(), args)).unwrap();
        translation.keep(&mut prefixer);
        translation.get().map(|stored| stored[1].to_vec())
    };
    let stored = |key: &[u8]| Some([database.prefix(), key].concat());
    assert_eq!(stall(&mut translation, "GET a\n"), stored(b"a"));
    assert_eq!(stall(&mut translation, "GET other\n"), stored(b"a"), "another connection has used the prefixer");
    translation.clear();
    assert_eq!(stall(&mut translation, "ECHO keyless\n"), None);
    assert_eq!(stall(&mut translation, &format!("SET long {}\n", "x".repeat(20_000))), None);
    assert_eq!(stall(&mut translation, "GET b\n"), stored(b"b"));
}

/// A node without a password, clients or settings.
struct NoServer;

impl ServerView for NoServer {
    fn now_us(&self) -> u64 {
        0
    }
    fn mode(&self) -> &'static str {
        "cluster"
    }
    fn role(&self) -> RoleReport {
        RoleReport::Leader { offset: 0, followers: Vec::new() }
    }
    fn password(&self) -> Option<Password> {
        None
    }
    fn close_clients(&mut self, _: u64, _: &dyn Fn(&ClientRecord) -> bool) -> usize {
        0
    }
    fn change_settings(&mut self, _: Settings<'_>) -> Result<(), ConfigError> {
        Ok(())
    }
    fn denials(&self, _: usize) -> Vec<AclLogRecord> {
        Vec::new()
    }
    fn visit_clients(&self, _: &mut dyn FnMut(&ClientRecord)) {}
    fn record_client(&mut self, _: &ClientRecord) {}
    fn pause(&mut self, _: Pause) {}
    fn unpause(&mut self) {}
    fn visit_settings(&self, _: &mut dyn FnMut(&str, &str)) {}
    fn reset_statistics(&mut self) {}
    fn record_denial(&mut self, _: AclLogEntry) {}
    fn forget_denials(&mut self) {}
}
