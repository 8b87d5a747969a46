//! `COHERENCE CHECK key`: the key's value and the applied index at each replica.
//!
//! Replicas at the same index hold the same value. A lagging replica shows an older one, which ordinary reads do not
//! return.

use quorate_engine::ids::NodeId;
use quorate_engine::machine::answer::{Answer, AnswerSink};
use quorate_engine::machine::command::{Command, Op, items, push_item};
use quorate_engine::slots::slot_of;

use crate::io::transport::ConnId;
use crate::protocol::resp::Encoder;
use crate::protocol::resp::render::{Shape, write_one};
use crate::protocol::wire::RefusalCode;

use crate::server::cpu::commands::server::Finish;
use crate::server::cpu::connections::replies::{Parts, Waiting};
use crate::server::cpu::requests::origin::Origin;
use crate::server::cpu::requests::outcome::{Ending, Failed};
use crate::server::cpu::{Cpu, Task};

impl Cpu {
    pub(crate) fn serve_coherence(&mut self, conn: ConnId, key: &[u8]) {
        let slot = slot_of(key);
        let group = self.front.router.table().group_of(slot);
        let Some(config) = self.front.router.table().active(group).cloned() else {
            let failed = self.front.unreachable(group);
            return self.front.reply_now(conn, |out| out.error(&failed.text));
        };
        let mut names = Vec::new();
        for member in &config.members {
            push_item(&mut names, member.node.to_string().as_bytes());
            push_item(&mut names, if member.node == config.leader { b"leader" } else { b"follower" });
        }
        let Some(resp) = self.front.conns.resp_mut(conn) else { return };
        let waiting = Waiting::new(Finish::Versions, Parts::all_of(config.members.len()));
        let place = resp.replies.add(Waiting { pattern: names.into(), ..waiting });
        for (part, member) in (0..).zip(&config.members) {
            let mut command = Vec::new();
            Command { number: member.node.0.into(), ..Command::new(Op::Held, key) }.encode_into(&mut command);
            let task = Task::new(group, slot, &command);
            self.execute(Origin::Resp { conn, place, part }, &task);
        }
    }

    /// Queries the replica on the node that the command names, by default this one. Only the CPU that owns a group is
    /// connected to all its replicas.
    pub(crate) fn query_replica(&mut self, origin: Origin, task: &Task<'_>) {
        if crate::server::cpu::requests::quorums::is_poll(&task.command) {
            return self.answer_poll(origin, task.group, task.command.key);
        }
        let node = NodeId(u16::try_from(task.command.number).unwrap_or_default());
        if task.hops > 0 || node == NodeId(0) || node == self.front.facts.node {
            return self.peek(origin, task);
        }
        let Some(way) = self.front.conn_to_leader(node, task.group) else {
            let text = "UNAVAILABLE this node has no connection to it";
            return self.front.finish(origin, &Ending::Failed(Failed::never(RefusalCode::Unavailable, [0; 2], text)));
        };
        self.front.pass_to_replica(origin, (node, way), task);
    }
}

/// Returns what a replica has answered, with the last entry that it has applied; or why it has not.
pub(crate) fn version(ending: &Ending<'_>) -> Vec<u8> {
    let mut version = Vec::new();
    match ending {
        Ending::Done { about, index, answer, .. } => {
            AnswerSink::into(&mut version).bulk(format!("{}-{index}", about.epoch).as_bytes());
            version.extend_from_slice(answer);
        }
        Ending::Accepted { .. } => AnswerSink::into(&mut version).nil(),
        Ending::Failed(failed) => AnswerSink::into(&mut version).error(&failed.text),
    }
    version
}

/// Writes the reply; `names` are number and role of each node.
pub(crate) fn write(answers: &[Vec<u8>], names: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
    out.array(answers.len());
    let names = items(names).step_by(2).zip(items(names).skip(1).step_by(2));
    for ((node, role), answer) in names.zip(answers) {
        out.map(4);
        out.text("node");
        out.bulk(node);
        out.text("role");
        out.bulk(role);
        out.text("applied");
        match Answer::read(answer) {
            Some((Answer::Bulk(applied), value)) => {
                out.bulk(applied);
                out.text("value");
                write_one(Shape::Reply, value, &[], 0, out);
            }
            Some((Answer::Error(why), _)) => {
                out.null();
                out.text("error");
                out.bulk(why);
            }
            _ => {
                out.null();
                out.text("value");
                out.null();
            }
        }
    }
}
