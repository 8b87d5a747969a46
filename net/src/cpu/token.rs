//! `CLIENT TOKEN`: what a client has seen at one node, for it to see no less at another.
//!
//! A token names the latest entry of each group that has answered the client: words like `7-2-57`, for entry 57 of group 7, born in epoch 2.
//! Reads in the mode `READONLY` are answered by a node itself only if it has applied that; else the leader is asked.
//!
//! # Bounds
//! One entry of each group.

use std::collections::BTreeMap;

use quorate_engine::ids::{EntryId, GroupId, LogIndex};

use crate::resp::Args;
use crate::resp::plan::token;
use crate::transport::ConnId;

use super::Cpu;
use super::ending::Ending;
use super::front::Front;
use super::resp::Step;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen(BTreeMap<GroupId, EntryId>);

impl Seen {
    pub(super) fn note(&mut self, ending: &Ending<'_>) {
        if let Ending::Done { about, index, .. } = ending
            && *index > LogIndex(0)
        {
            self.add(about.group, EntryId { epoch: about.epoch, index: *index });
        }
    }

    fn add(&mut self, group: GroupId, id: EntryId) {
        let known = self.0.entry(group).or_insert(id);
        // Behind a loss that was accepted, a later epoch may stand at a lower index.
        *known = (*known).max(id);
    }

    fn text(&self) -> String {
        let words: Vec<String> = self.0.iter().map(|(group, id)| format!("{group}-{id}")).collect();
        words.join(" ")
    }

    /// Adds what the words of a token say.
    fn read(&mut self, words: Args<'_>, group_count: u32) -> Result<(), String> {
        let wrong = || String::from("ERR invalid token; pass the GROUP-EPOCH-INDEX values returned by CLIENT TOKEN");
        for word in
            words.iter().skip(2).flat_map(|text| text.split(u8::is_ascii_whitespace)).filter(|word| !word.is_empty())
        {
            let dash = word.iter().position(|byte| *byte == b'-').ok_or_else(wrong)?;
            let (group, id) = word.split_at(dash);
            let group = std::str::from_utf8(group).ok().and_then(|group| group.parse().ok());
            let group = group.filter(|group| *group < group_count).ok_or_else(wrong)?;
            self.add(GroupId(group), token(&id[1..]).map_err(|_| wrong())?);
        }
        Ok(())
    }
}

impl Front {
    /// Returns the entry of a group that a read of a connection must see by its token; 0 for none.
    pub(super) fn seen_by(&mut self, conn: ConnId, group: GroupId) -> LogIndex {
        let seen = self.conns.resp_mut(conn).and_then(|resp| resp.seen.as_ref()?.0.get(&group));
        seen.map_or(LogIndex(0), |id| id.index)
    }
}

impl Cpu {
    /// `CLIENT TOKEN [GROUP-EPOCH-INDEX ...]`.
    pub(super) fn serve_token(&mut self, conn: ConnId, args: Args<'_>) -> Step {
        let group_count = self.front.facts.placement.slots().group_count();
        let Some(resp) = self.front.conns.resp_mut(conn) else { return Step::Close };
        if !resp.replies.is_empty() {
            // What they have seen belongs to it.
            return Step::Stall;
        }
        let seen = resp.seen.get_or_insert_default();
        let read = if args.len() > 2 { seen.read(args, group_count).map(|()| None) } else { Ok(Some(seen.text())) };
        self.front.reply_now(conn, |out| match read {
            Ok(Some(text)) => out.text(&text),
            Ok(None) => out.ok(),
            Err(text) => out.error(&text),
        });
        Step::Handled
    }
}
