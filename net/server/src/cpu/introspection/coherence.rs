//! `COHERENCE CHECK key`: the key's value and the applied index at each replica.
//!
//! Replicas at the same index hold the same value. A lagging replica shows an older one, which ordinary reads do not
//! return.

use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::command::{Command, Op, items, push_item};
use quorate_engine::slots::slot_of;
use quorate_resp::Encoder;
use quorate_resp::render::{Shape, write_one};

use crate::cpu::commands::{Context, Served};
use crate::cpu::connections::resp::finish::Finish;

pub(crate) fn serve(cx: &mut Context<'_>, key: &[u8]) -> Served {
    let (slot, mut names, mut commands) = (slot_of(key), Vec::new(), Vec::new());
    let group = cx.table().group_of(slot);
    let config = cx.table().active(group).ok_or_else(|| cx.view().shard.unreachable(group).text)?;
    for member in &config.members {
        push_item(&mut names, member.node.to_string().as_bytes());
        push_item(&mut names, if member.node == config.leader { b"leader" } else { b"follower" });
        commands.push((group, slot, Command { number: member.node.0.into(), ..Command::new(Op::Held, key) }));
    }
    cx.submit(Finish::PerReplica(write), &names, &commands);
    Ok(())
}

/// Writes the reply; `names` are number and role of each node.
fn write(answers: &[&[u8]], names: &[u8], out: &mut Encoder<'_, Vec<u8>>) {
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
