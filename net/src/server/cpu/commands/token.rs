//! `CLIENT TOKEN`: session tokens, which keep reads monotonic when a client changes nodes.
//!
//! A token lists the latest entry that the client has observed in each group. `7-2-57` is entry 57 of group 7, created
//! in epoch 2. A node serves a `READONLY` read locally only if it has applied that entry, and otherwise forwards it to
//! the leader.
//!
//! # Bounds
//! One entry per group.

use quorate_engine::ids::GroupId;
use quorate_engine::router::{RoutingTable, Session};

use crate::io::transport::ConnId;
use crate::protocol::resp::Args;
use crate::protocol::resp::plan::token;

use crate::server::cpu::Cpu;
use crate::server::cpu::connections::resp::Step;

/// Every live group there can be, and as many retired ones.
const GROUPS_MAX: usize = 32_768;

/// Merges a token into the session's.
fn read(
    session: &mut Session,
    words: Args<'_>,
    table: &RoutingTable,
    started: &Result<(), String>,
) -> Result<(), String> {
    let wrong = || String::from("ERR invalid token; pass the GROUP-EPOCH-INDEX values returned by CLIENT TOKEN");
    let unknown = || started.clone().err().unwrap_or_else(wrong);
    for word in
        words.iter().skip(2).flat_map(|text| text.split(u8::is_ascii_whitespace)).filter(|word| !word.is_empty())
    {
        let dash = word.iter().position(|byte| *byte == b'-').ok_or_else(wrong)?;
        let (group, id) = word.split_at(dash);
        let group = std::str::from_utf8(group).ok().and_then(|group| group.parse().ok());
        // Another node may know of a successor that this one has not heard of yet.
        let has_room = session.token().len() < GROUPS_MAX;
        let is_plausible = |group: &GroupId| has_room && table.may_exist(*group);
        session.record_seen(
            Some(GroupId(group.ok_or_else(wrong)?)).filter(is_plausible).ok_or_else(unknown)?,
            token(&id[1..]).map_err(|_| wrong())?,
        );
    }
    Ok(())
}

impl Cpu {
    /// `CLIENT TOKEN [GROUP-EPOCH-INDEX ...]`.
    pub(crate) fn serve_token(&mut self, conn: ConnId, args: Args<'_>) -> Step {
        let started = self.front.check_started();
        let Some(resp) = self.front.conns.resp_mut(conn) else { return Step::Close };
        if !resp.replies.is_empty() {
            // The token must cover the earlier requests.
            return Step::Stall;
        }
        let session = resp.replies.session_mut();
        let words: Vec<String> = session.token().iter().map(|(group, id)| format!("{group}-{id}")).collect();
        let read = if args.len() > 2 {
            read(session, args, self.front.router.table(), &started).map(|()| None)
        } else {
            Ok(Some(words.join(" ")))
        };
        self.front.reply_now(conn, |out| match read {
            Ok(Some(text)) => out.text(&text),
            Ok(None) => out.ok(),
            Err(text) => out.error(&text),
        });
        Step::Handled
    }
}
