//! Tasks, responses and changes as frames of the native protocol, which clients, peers and other CPUs all speak.

use quorate_client::wire::{
    self, About, Audience, Body, Certainty, Frame, Level, Publish, Refusal, RefusalCode, Reply, ReplyHead, Request,
    RequestHead,
};
use quorate_engine::ids::{EntryId, Epoch, GroupId, LogIndex, Slot};
use quorate_engine::machine::command::Command;
use quorate_engine::message::Message;
use quorate_engine::output::Token;
use quorate_engine::partition::first_group;
use quorate_engine::router::{Connection, Serial, Task};
use quorate_engine::serving::{Chain, Changed, Code, Failed, Position, Response};
use quorate_engine::slots::{SlotRange, slot_of};

use crate::context::facts::Facts;

/// No request has this number.
const PROBE_NUMBER: u64 = u64::MAX;
/// No request has this number either.
const CHAIN_NUMBER: u64 = u64::MAX - 1;

const CODES: [(Code, RefusalCode); 12] = [
    (Code::Overload, RefusalCode::Overload),
    (Code::NoQuorum, RefusalCode::NoQuorum),
    (Code::NotLeader, RefusalCode::NotLeader),
    (Code::Unavailable, RefusalCode::Unavailable),
    (Code::OutOfMemory, RefusalCode::OutOfMemory),
    (Code::TooLarge, RefusalCode::TooLarge),
    (Code::CrossSlot, RefusalCode::CrossSlot),
    (Code::Timeout, RefusalCode::Timeout),
    (Code::LeaderLost, RefusalCode::LeaderLost),
    (Code::TooManyHops, RefusalCode::TooManyHops),
    (Code::NotBuilt, RefusalCode::NotBuilt),
    (Code::Stopping, RefusalCode::Stopping),
];

/// A request with the write in its envelope, which is decoded once for all checks at the entrance.
pub(super) struct Unwrapped<'a> {
    pub(super) request: &'a Request<'a>,
    wrapped: Option<Command<'a>>,
}

impl<'a> Unwrapped<'a> {
    #[inline(always)]
    pub(super) fn of(request: &'a Request<'a>) -> Self {
        Self { request, wrapped: request.command.inner() }
    }

    /// Returns the command to execute, without its envelope.
    #[inline(always)]
    pub(super) fn inner(&self) -> &Command<'a> {
        self.wrapped.as_ref().unwrap_or(&self.request.command)
    }
}

/// A write has no use for the position to read after, nor a forwarded request for a timeout, so those fields hold its serial.
#[inline]
pub(super) fn encode_task(out: &mut Vec<u8>, token: Token, task: &Task<'_>, hops: u8) {
    let ([epoch, after], timeout_us) = task.serial.to_parts().unwrap_or(([0, task.after.0], 0));
    let head = RequestHead { number: token.0, level: task.level.into(), hops, timeout_us, read_after: LogIndex(after) };
    wire::encode_request_bytes(out, About { group: task.group, epoch: Epoch(epoch) }, &head, task.bytes);
}

/// Encodes a task for another CPU. Unless another node has forwarded it, the field of the timeout holds its connection.
#[inline]
pub(super) fn encode_passed(out: &mut Vec<u8>, token: Token, task: &Task<'_>, connection: Connection) {
    if task.hops > 0 {
        return encode_task(out, token, task, task.hops);
    }
    let timeout_us = connection.map_or(0, u32::from);
    let head = RequestHead { number: token.0, level: task.level.into(), hops: 0, timeout_us, read_after: task.after };
    wire::encode_request_bytes(out, About { group: task.group, epoch: Epoch(0) }, &head, task.bytes);
}

/// Returns the connection that [`encode_passed`] has written.
#[inline]
pub(super) fn decode_connection(request: &Request<'_>) -> Connection {
    request.head.timeout_us.try_into().ok().filter(|_| request.head.hops == 0)
}

/// The epoch must be 0 for the request of a client, which may not give a serial.
#[inline]
pub(super) fn decode_task<'a>(facts: &Facts, About { group, epoch }: About, unwrapped: &Unwrapped<'a>) -> Task<'a> {
    let request = unwrapped.request;
    let (RequestHead { level, hops, read_after, timeout_us, .. }, slots) = (request.head, facts.placement.slots());
    let (serial, after) = if epoch != Epoch(0) && hops > 0 && request.command.op.is_write() {
        (Serial::from_parts([epoch.0, read_after.0], timeout_us), LogIndex(0))
    } else {
        (Serial::NONE, read_after)
    };
    // A command without keys is about its whole group, and stands at the first slot of its partition.
    let slot = if request.command.op.is_keyless() {
        slots.slots_of(first_group(slots, group)).first
    } else {
        slot_of(unwrapped.inner().routing_key())
    };
    Task {
        group,
        slot,
        bytes: request.encoded,
        command: request.command,
        level: level.into(),
        after,
        hops,
        serial,
        resent_in: None,
    }
}

/// Appends a message for another node's router or version vectors. It travels as a request that is never answered.
pub(super) fn encode_message(out: &mut Vec<u8>, group: GroupId, message: &Command<'_>) {
    RequestHead { hops: 1, ..RequestHead::default() }.encode(out, About { group, epoch: Epoch(0) }, message);
}

/// Appends the frame that answers the request `number`.
pub(super) fn encode_response(out: &mut Vec<u8>, number: u64, response: &Response<'_>) {
    let (level, Position { group, loss_gen, id }, answer) = match *response {
        Response::Done(at, answer) => (Level::Commit, at, answer),
        Response::Accepted(at) => (Level::Accepted, at, &[][..]),
        Response::Failed(Failed { may_have_run, code, details, ref text }) => {
            let certainty = if may_have_run { Certainty::Unknown } else { Certainty::Never };
            let (_, code) = CODES.into_iter().find(|(own, _)| *own == code).expect("every code is listed");
            return Refusal { number, certainty, code, details, text }.encode(out, About::NOTHING);
        }
    };
    let head = ReplyHead { number, level, index: id.index, loss_gen };
    Reply { head, answer }.encode(out, About { group, epoch: id.epoch });
}

/// Returns the group of a response's frame, and the length of its tail. A refusal has no group.
#[inline]
pub(super) fn size_of_response(response: &Response<'_>) -> Option<(GroupId, usize)> {
    match response {
        Response::Done(at, answer) => Some((at.group, answer.len())),
        Response::Accepted(at) => Some((at.group, 0)),
        Response::Failed(_) => None,
    }
}

/// Returns the bytes of entries or keys in a message.
#[inline]
pub(super) fn payload_bytes(message: &Message<'_>) -> usize {
    match message {
        Message::Append(append) => append.entries.len(),
        Message::Chunk(chunk) => chunk.body.len(),
        Message::Fetched(fetched) => fetched.entries.len(),
        _ => 0,
    }
}

/// Appends a probe: a frame that only makes TCP send something. Peers have no kind for it, so it refuses no request, and
/// every release ignores it.
pub(super) fn encode_probe(out: &mut Vec<u8>) {
    let refusal = Failed::refused(Code::Unavailable, "UNAVAILABLE this answers no request");
    encode_response(out, PROBE_NUMBER, &Response::Failed(refusal));
}

/// Whether a peer's refusal is a [probe](encode_probe).
pub(super) fn is_probe(refusal: &Refusal<'_>) -> bool {
    refusal.number == PROBE_NUMBER
}

/// Appends the frame that names the chain of the forwarded write `token`, which follows. The head of that write has no room for
/// it. Like a probe, this frame refuses no request.
#[inline]
pub(super) fn encode_chain(out: &mut Vec<u8>, token: Token, chain: Chain) {
    let (certainty, code, details) = (Certainty::Never, RefusalCode::Unavailable, [token.0, chain.to_bits()]);
    Refusal { number: CHAIN_NUMBER, certainty, code, details, text: "CHAIN" }.encode(out, About::NOTHING);
}

/// Returns the request number and the chain that [`encode_chain`] has written.
#[inline]
pub(super) fn decode_chain(refusal: &Refusal<'_>) -> Option<(u64, Chain)> {
    (refusal.number == CHAIN_NUMBER).then(|| (refusal.details[0], Chain::from_bits(refusal.details[1])))
}

/// Returns the content of a reply or refusal.
#[inline]
pub(super) fn decode_response<'a>(frame: &Frame<'a>) -> Option<(Token, Response<'a>)> {
    match frame.body {
        Body::Reply(Reply { head: ReplyHead { number, level, index, loss_gen }, answer }) => {
            let at = Position { group: frame.about.group, loss_gen, id: EntryId { epoch: frame.about.epoch, index } };
            Some((
                Token(number),
                if level == Level::Accepted { Response::Accepted(at) } else { Response::Done(at, answer) },
            ))
        }
        Body::Refusal(Refusal { number, certainty, code, details, text }) => {
            let (code, _) = CODES.into_iter().find(|(_, wire)| *wire == code)?;
            let failed = Failed { may_have_run: certainty == Certainty::Unknown, code, details, text: text.to_owned() };
            Some((Token(number), failed.into()))
        }
        _ => None,
    }
}

/// Appends a change for the other CPUs, as a published message.
pub(super) fn encode_change(out: &mut Vec<u8>, &Changed { slots, key, at: (group, id), event }: &Changed<'_>) {
    let fields = (slots.first.0, slots.last.0, group.0, id.epoch.0, id.index.0, event);
    let payload = &postcard::to_vec(&fields).expect("plain data");
    let audience = if key.is_some() { Audience::Channel } else { Audience::Shard };
    Publish { audience, channel: key.unwrap_or_default(), payload }.encode(out);
}

pub(super) fn decode_change<'a>(publish: &Publish<'a>) -> Changed<'a> {
    let (first, last, group, epoch, index, event) =
        postcard::from_bytes(publish.payload).expect("CPUs of one process agree");
    let at = (GroupId(group), EntryId { epoch: Epoch(epoch), index: LogIndex(index) });
    let key = (publish.audience == Audience::Channel).then_some(publish.channel);
    Changed { slots: SlotRange { first: Slot(first), last: Slot(last) }, key, at, event }
}
