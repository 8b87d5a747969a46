//! Commands about the node rather than its data. Replies combine the answers of its CPUs.

use quorate_engine::ids::{GroupId, Slot};
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::command::{Command, Op};
use quorate_engine::machine::kv::Damage;
use quorate_engine::slots::slot_of;

use crate::io::clock;
use crate::io::transport::ConnId;
use crate::protocol::resp::render::{Shape, write_many, write_one};
use crate::protocol::resp::table::{CommandId, CommandSpec};
use crate::protocol::resp::{Args, Encoder};

use crate::server::cpu::connections::meta::Meta;
use crate::server::cpu::connections::replies::{Parts, Waiting};
use crate::server::cpu::connections::resp::Step;
use crate::server::cpu::front::Front;
use crate::server::cpu::introspection::{cluster, coherence, info, status};
use crate::server::cpu::peers::links::RecordKind;
use crate::server::cpu::requests::origin::Origin;
use crate::server::cpu::subscriptions::streams;
use crate::server::cpu::{Cpu, Task};

/// How the answers of a request become its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finish {
    /// As the shape says.
    Render(Shape),
    /// The first answer that is not nil, beginning with that of group `first`.
    FirstFound { shape: Shape, first: GroupId },
    /// The answer is RESP already.
    Encoded,
    /// The state of all groups, put together.
    Status(status::View),
    /// What each replica holds.
    Versions,
    /// At most so many keys of the lists of all groups.
    Conflicts(u32),
    /// A report of the balancer.
    Report(super::Format),
    /// Streams with what has changed.
    Streams,
    /// What has changed in one stream.
    Changes,
}

impl Finish {
    pub(crate) fn write_one(self, answer: &[u8], pattern: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
        match self {
            Self::Render(shape) | Self::FirstFound { shape, .. } => {
                // Reading the wall clock costs more than most replies, and few need it.
                let wall_now = if shape.needs_clock() { clock::wall_clock_ns() } else { 0 };
                write_one(shape, answer, pattern, wall_now, out);
            }
            Self::Encoded => out.encoded(answer),
            Self::Status(_) | Self::Report(_) | Self::Versions | Self::Conflicts(_) | Self::Streams | Self::Changes => {
                self.write_many(&[answer.to_vec()], pattern, out)
            }
        }
    }

    pub(crate) fn write_many(self, answers: &[Vec<u8>], pattern: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
        match self {
            Self::Render(shape) => {
                write_many(shape, &answers.concat(), answers.len(), pattern, clock::wall_clock_ns(), out);
            }
            Self::FirstFound { shape, first } => {
                let (before, from) = answers.split_at((first.0 as usize).min(answers.len()));
                let is_found = |answer: &&Vec<u8>| !matches!(Answer::read(answer), Some((Answer::Nil, _)));
                match from.iter().chain(before).find(is_found) {
                    Some(answer) => write_one(shape, answer, pattern, clock::wall_clock_ns(), out),
                    None => out.null(),
                }
            }
            Self::Encoded => answers.iter().for_each(|answer| out.encoded(answer)),
            Self::Status(view) => view.write(answers, pattern, out),
            Self::Versions => coherence::write(answers, pattern, out),
            Self::Conflicts(count) => super::versions::write_conflicts(answers, count, out),
            Self::Report(format) => answers.iter().for_each(|answer| format.write_report(answer, out)),
            Self::Streams => streams::write_streams(answers, pattern, out),
            Self::Changes => streams::write_changes(answers, out),
        }
    }
}

impl Front {
    /// Returns the group that a client means, or the error to answer with.
    pub(crate) fn group_named(&self, text: &[u8]) -> Result<GroupId, String> {
        let group = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).map(GroupId);
        let last = self.facts.placement.slots().group_count() - 1;
        if let Some(successor) = group.filter(|group| group.0 > last) {
            self.check_informed(successor).map_err(|failed| failed.text)?;
        }
        group.filter(|group| !self.router.table().is_unknown(*group)).ok_or_else(|| {
            if self.router.table().groups().all(|group| group.0 <= last) {
                format!("ERR there is no such group: they are numbered 0 to {last}")
            } else {
                String::from("ERR there is no such group; PARTITION MAP lists them")
            }
        })
    }
}

impl Cpu {
    /// Answers a command that is not about data.
    pub(crate) fn serve(&mut self, conn: ConnId, spec: &'static CommandSpec, args: Args<'_>) -> Step {
        if let Some(family) = super::family_of(spec) {
            return family.serve(self, conn, spec.name, args);
        }
        if let Some(step) = self.serve_channels(conn, spec.id, args) {
            return step;
        }
        match spec.id {
            CommandId::Info => {
                self.front.publish_key_stats(&self.engine);
                let scope = self.front.scope_of(conn);
                let text = info::write(&self.front, &self.engine, scope, args);
                self.front.reply_now(conn, |out| out.verbatim(&text));
            }
            CommandId::ClusterInfo
            | CommandId::ClusterKeyslot
            | CommandId::ClusterMyid
            | CommandId::ClusterNodes
            | CommandId::ClusterSlots => self.serve_cluster(conn, spec.id, args),
            CommandId::NodeStatus => self.ask_all(conn, status::View::Node, b""),
            CommandId::LogRead => self.serve_log_read(conn, args),
            CommandId::LogStatus | CommandId::LogDigest => return self.serve_log(conn, spec.id, args),
            CommandId::CoreAcceptloss
            | CommandId::CoreDrain
            | CommandId::CoreDel
            | CommandId::CoreGet
            | CommandId::CoreRemove
            | CommandId::CoreReplace
            | CommandId::CoreSet => self.serve_core(conn, spec.id, args),
            CommandId::ClientToken => return self.serve_token(conn, args),
            CommandId::CoreEvents => self.serve_events(conn, args),
            CommandId::CoreStatus => self.front.serve_core_status(conn, args),
            CommandId::CoreWatch => self.serve_watch(conn, args),
            CommandId::LeaseUse | CommandId::RequestId => self.serve_write_options(conn, spec.id, args),
            CommandId::CoherenceCheck => self.serve_coherence(conn, &args[2]),
            CommandId::SinkLoad
            | CommandId::SinkOverwrite
            | CommandId::SinkPause
            | CommandId::SinkResume
            | CommandId::SinkRetry
            | CommandId::SinkStatus => self.front.serve_sink(conn, spec.id),
            CommandId::AclGetuser | CommandId::AclList | CommandId::AclSetuser => {
                super::users::serve(self, conn, spec.name, args);
            }
            CommandId::Wait => return self.serve_wait(conn, args),
            CommandId::Xrange | CommandId::Xread => self.serve_streams(conn, spec.id, args),
            _ => {
                let text = format!("ERR '{}' is not built yet", spec.name);
                self.front.reply_now(conn, |out| out.error(&text));
            }
        }
        Step::Handled
    }

    fn serve_cluster(&mut self, conn: ConnId, id: CommandId, args: Args<'_>) {
        let view = cluster::Map::of(&self.front).seen_from(self.front.scope_of(conn));
        self.front.reply_now(conn, |out| match id {
            CommandId::ClusterInfo => out.verbatim(&view.info()),
            CommandId::ClusterKeyslot => out.count(u64::from(slot_of(&args[2]).0)),
            CommandId::ClusterMyid => out.text(&view.own_id()),
            CommandId::ClusterNodes => out.verbatim(&view.nodes_text()),
            _ => view.write_slots(out),
        });
    }

    fn serve_log(&mut self, conn: ConnId, id: CommandId, args: Args<'_>) -> Step {
        let group = match args.get(2).map(|text| self.front.group_named(text)).transpose() {
            Ok(group) => group,
            Err(text) => {
                self.front.reply_now(conn, |out| out.error(&text));
                return Step::Handled;
            }
        };
        let view = if id == CommandId::LogDigest { status::View::Digest } else { status::View::Log };
        let pattern = group.map_or(Vec::new(), |group| group.0.to_le_bytes().to_vec());
        self.ask_all(conn, view, &pattern);
        Step::Handled
    }

    /// Asks all CPUs of this node for the state of their groups; `view` makes the reply.
    pub(crate) fn ask_all(&mut self, conn: ConnId, view: status::View, pattern: &[u8]) {
        let others = self.front.mailboxes.other_cpus();
        let Some(resp) = self.front.conns.resp_mut(conn) else { return };
        let waiting = Waiting::new(Finish::Status(view), Parts::of(others.len() + 1));
        let place = resp.replies.add(Waiting { pattern: pattern.into(), ..waiting });
        let (mut question, is_stats) = (Vec::new(), view == status::View::Stats);
        Command::new(Op::Count, b"").encode_into(&mut question);
        for (part, cpu) in others.into_iter().enumerate() {
            let part = u32::try_from(part).expect("far fewer CPUs than 2^32");
            let task = Task::new(GroupId(0), Slot(0), &question);
            let kind = if is_stats { RecordKind::Stats } else { RecordKind::Status };
            self.front.pass_to_cpu(Origin::Resp { conn, place, part }, cpu, kind, &task);
        }
        let origin = Origin::Resp { conn, place, part: u32::from(self.front.facts.cpu_count) - 1 };
        if is_stats { self.report_stats(origin) } else { self.report(origin) }
    }

    /// Reserves a reply that consists of one unmodified answer.
    pub(crate) fn expect_answer(&mut self, conn: ConnId) -> u64 {
        let Some(resp) = self.front.conns.resp_mut(conn) else { return 0 };
        let waiting = Waiting::new(Finish::Render(Shape::Reply), Parts::One);
        resp.replies.add(Waiting { meta: Meta::begin(resp.has_meta), ..waiting })
    }

    /// `WAIT numreplicas timeout`: how many followers hold the last write of this connection.
    fn serve_wait(&mut self, conn: ConnId, args: Args<'_>) -> Step {
        let number = |at: usize| std::str::from_utf8(&args[at]).ok().and_then(|text| text.parse::<i64>().ok());
        let Some(resp) = self.front.conns.resp_mut(conn) else { return Step::Close };
        let (need, timeout_ms) = match (number(1), number(2)) {
            (Some(need), Some(timeout)) if timeout >= 0 => (need.max(0), timeout),
            (need, timeout) => {
                let text = match (need, timeout) {
                    (None, _) => "ERR value is not an integer or out of range",
                    (_, None) => "ERR timeout is not an integer or out of range",
                    _ => "ERR timeout is negative",
                };
                self.front.reply_now(conn, |out| out.error(text));
                return Step::Handled;
            }
        };
        if resp.replies.session().has_writes() {
            // Which entry to wait for is known when its writes are answered.
            return Step::Stall;
        }
        let Some((group, index)) = resp.replies.session().last_write() else {
            let connected = self.front.peers.states().filter(|(_, _, is_up)| *is_up).count() as u64;
            self.front.reply_now(conn, |out| out.count(connected));
            return Step::Handled;
        };
        let timeout_ns = u64::try_from(timeout_ms).unwrap_or(0).saturating_mul(1_000_000).to_le_bytes();
        let time = i64::try_from(index.0).unwrap_or(i64::MAX);
        let mut command = Vec::new();
        Command { number: need, time, value: &timeout_ns, ..Command::new(Op::WaitAcks, b"") }.encode_into(&mut command);
        let slot = self.front.router.table().slots_around(group).first;
        let place = self.expect_answer(conn);
        let task = Task::new(group, slot, &command);
        self.execute(Origin::Resp { conn, place, part: 0 }, &task);
        Step::Handled
    }

    /// Injects a fault, if `security.debug_commands` is set. Returns `None` for other commands.
    ///
    /// - `DEBUG FLIP key` flips one byte on this replica, as faulty memory would.
    /// - `DEBUG CORRUPT key` changes the value and makes its digest match. Like `FLIP`, it bypasses the log, to test
    ///   the checks.
    /// - `DEBUG DEAF yes` drops this CPU's input from other nodes until `no`. They still receive its output.
    pub(crate) fn debug_command(&mut self, args: Args<'_>) -> Option<&'static str> {
        let is_on = self.front.facts.settings.security().has_debug_commands;
        if !is_on || args.len() != 3 || !args[0].eq_ignore_ascii_case(b"debug") {
            return None;
        }
        if args[1].eq_ignore_ascii_case(b"deaf") {
            let Front { peers, outbox, .. } = &mut self.front;
            let is_deaf = args[2].eq_ignore_ascii_case(b"yes");
            peers
                .conns()
                .for_each(|conn| if is_deaf { outbox.pause_reading(conn) } else { outbox.resume_reading(conn) });
            return Some("+OK\r\n");
        }
        let damage = match &args[1] {
            word if word.eq_ignore_ascii_case(b"flip") => Damage::Byte,
            word if word.eq_ignore_ascii_case(b"corrupt") => Damage::Value,
            _ => return None,
        };
        let key = &args[2];
        let group = self.front.router.table().group_of(slot_of(key));
        Some(if self.engine.corrupt(group, key, damage) { "+OK\r\n" } else { "-ERR no such string on this CPU\r\n" })
    }

    /// Answers with the state of the groups of this CPU.
    pub(crate) fn report(&mut self, origin: Origin) {
        self.answer_text(origin, &self.local_status());
    }

    pub(crate) fn answer_text(&mut self, origin: Origin, text: &str) {
        let mut answer = Vec::new();
        AnswerSink::into(&mut answer).bulk(text.as_bytes());
        self.front.finish(origin, &crate::server::cpu::Ending::of_node(&answer));
    }
}
