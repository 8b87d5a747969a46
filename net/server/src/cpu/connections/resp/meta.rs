//! `CLIENT META`: attaches log positions to replies.
//!
//! When enabled, an attribute precedes each reply from a group. It holds the loss generation and the group, epoch and
//! index of the entry that decided a write, or of the last entry that a read observed. Replies from several groups or
//! from none (refusals, node commands) have no attribute.

use quorate_engine::ids::EntryId;
use quorate_engine::serving::{Position, Response};
use quorate_resp::Encoder;

/// The log position of a reply, accumulated as its answers arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Meta {
    /// The client has not asked for it.
    Unwanted,
    /// No answer has come yet.
    Awaited,
    /// All answers so far come from one group; this is their latest position.
    At(Position),
    /// There is no single position.
    Nowhere,
}

impl Meta {
    /// Returns the initial state for a request.
    pub(crate) fn begin(is_wanted: bool) -> Self {
        if is_wanted { Self::Awaited } else { Self::Unwanted }
    }

    /// Adds an answer.
    #[inline]
    pub(crate) fn note(&mut self, response: &Response<'_>) {
        let at = response.position().filter(|at| *at != Position::NONE);
        *self = match (*self, at) {
            (Self::Unwanted, _) => Self::Unwanted,
            (Self::Awaited, Some(at)) => Self::At(at),
            (Self::At(known), Some(at)) if known.group == at.group => Self::At(known.max(at)),
            (Self::Awaited | Self::At(_) | Self::Nowhere, _) => Self::Nowhere,
        };
    }

    /// Writes what goes before the reply. Cost: no allocation beside what `out` takes.
    #[inline]
    pub(crate) fn write(self, out: &mut Encoder<'_, Vec<u8>>) {
        if let Self::At(position) = self {
            Self::write_position(position, out);
        }
    }

    #[inline(never)]
    fn write_position(position: Position, out: &mut Encoder<'_, Vec<u8>>) {
        let Position { group, loss_gen, id: EntryId { epoch, index } } = position;
        if out.attribute(4) {
            for (name, value) in
                [("group", u64::from(group.0)), ("epoch", epoch.0), ("index", index.0), ("loss_gen", loss_gen)]
            {
                out.text(name);
                out.count(value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_resp::Protocol;

    use super::*;
    use quorate_engine::ids::{Epoch, GroupId, LogIndex};
    use quorate_engine::serving::{Code, Failed};

    fn done(group: u32, epoch: u64, index: u64) -> Response<'static> {
        let id = EntryId { epoch: Epoch(epoch), index: LogIndex(index) };
        Response::Done(Position { group: GroupId(group), loss_gen: 7, id }, b"")
    }

    fn written(responses: &[Response<'_>], protocol: Protocol) -> String {
        let mut meta = Meta::begin(true);
        responses.iter().for_each(|response| meta.note(response));
        let mut bytes = Vec::new();
        meta.write(&mut Encoder::new(&mut bytes, protocol));
        String::from_utf8(bytes).expect("names and numbers")
    }

    #[test]
    fn a_reply_of_one_group_tells_its_latest_place() {
        let text = "|4\r\n$5\r\ngroup\r\n:3\r\n$5\r\nepoch\r\n:2\r\n$5\r\nindex\r\n:9\r\n$8\r\nloss_gen\r\n:7\r\n";
        assert_eq!(written(&[done(3, 2, 9)], Protocol::V3), text);
        assert_eq!(written(&[done(3, 2, 8), done(3, 2, 9), done(3, 1, 12)], Protocol::V3), text);
        assert_eq!(written(&[done(3, 2, 9)], Protocol::V2), "");
    }

    #[test]
    fn what_no_single_group_has_answered_tells_none() {
        let failed = || Response::Failed(Failed::refused(Code::Unavailable, "X"));
        let of_the_node = Response::of_node(b"");
        assert_eq!(written(&[done(3, 2, 9), done(4, 2, 9)], Protocol::V3), "");
        assert_eq!(written(&[done(3, 2, 9), failed()], Protocol::V3), "");
        assert_eq!(written(&[failed(), done(3, 2, 9)], Protocol::V3), "");
        assert_eq!(written(&[of_the_node], Protocol::V3), "");
        let mut unwanted = Meta::begin(false);
        unwanted.note(&done(3, 2, 9));
        assert_eq!(unwanted, Meta::Unwanted);
    }
}
