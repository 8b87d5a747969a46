//! Performs the local core's outputs, and sends its decisions and events to other nodes.

use std::time::Duration;

use omnipaxos::messages::Message;
use quorate_engine::control::core::{Core, CoreOutput};
use quorate_engine::control::journal::{Journal, Recorded};
use quorate_engine::control::record::News;
use quorate_engine::control::roster::Unwelcome;
use quorate_engine::control::state::State;
use quorate_engine::ids::NodeId;
use quorate_engine::router::GroupNews;
use quorate_engine::time::Instant;

use super::inbound::Visitor;
use crate::io::transport::ConnId;
use crate::server::control::local_core::Part;
use crate::server::control::messages::{FromCore, LogStanding, ToCore, encode};
use crate::server::control::users::rules_of;
use crate::server::control::{Control, updates};

/// Events in one frame.
const EVENTS_PER_FRAME: usize = 128;
/// How often the core's leader sends pending events to each node. Batching keeps commit latency independent of the node
/// count.
const LEADER_TELLS_EVERY: Duration = Duration::from_millis(20);
/// The same interval on core followers, which cover nodes that cannot reach the leader.
const OTHERS_TELL_EVERY: Duration = Duration::from_millis(200);

impl Control {
    /// Performs what the core here wants done.
    pub(in crate::server::control) fn perform(&mut self) {
        self.suspend_if_store_failed();
        self.publish_founding();
        // First, so that a node knows the version of a new cluster before it serves any group.
        self.advance_upgrade();
        self.send_changed_users();
        let Part::Core(core, _) = &mut self.part else { return };
        let mut outputs: Vec<CoreOutput> = core.drain_outputs().collect();
        // A node learns its groups before its incarnation, or it would look ready with nothing to copy.
        outputs.sort_by_key(|output| matches!(output, CoreOutput::Registered { .. }));
        let mut outputs = outputs.into_iter().peekable();
        while let Some(output) = outputs.next() {
            match output {
                CoreOutput::Send { to, era, message } => {
                    match *message {
                        Message::SequencePaxos(_) => self.said.log += 1,
                        Message::BLE(_) => self.said.election += 1,
                    }
                    self.say_to(to, &ToCore::Consensus { era, message });
                }
                CoreOutput::ShowEra { to, era } => self.say_to(to, &ToCore::Era(era)),
                CoreOutput::Replaced => self.end_replaced(),
                // Another process of the node has registered since, so the state says nothing of this one.
                CoreOutput::Registered { run, nonce }
                    if self
                        .core()
                        .and_then(Core::state)
                        .is_some_and(|state| state.registered(run.node, nonce).is_none()) => {}
                CoreOutput::Registered { run, nonce } => {
                    self.know_visitor(run);
                    let state = self.core().and_then(Core::state).filter(|state| state.has_accepted_log(run));
                    let log = state.map(|state| LogStanding { last_operation: state.last_operation(run) });
                    self.send_to_node(run.node, &FromCore::Registered { run, nonce, log });
                    self.hear_registered(run, nonce, log);
                }
                CoreOutput::Buried { latest } => {
                    self.send_to_node(latest.node, &FromCore::Current { run: latest });
                    self.hear_current(latest);
                }
                CoreOutput::Operated { to, number, outcome } => self.send_outcome((to, number, outcome)),
                CoreOutput::Unwelcome { node, why } => {
                    self.send_to_node(node, &FromCore::Unwelcome(why));
                    if node == self.facts.node {
                        self.handle_unwelcome(why);
                    }
                }
                CoreOutput::Roster => {
                    let Some(state) = self.core().and_then(Core::state) else { continue };
                    let roster = state.roster().clone();
                    self.send_to_all(&roster_message(state));
                    let removed: Vec<NodeId> = roster.removed().iter().copied().collect();
                    self.hear_roster(roster.version(), roster.doors(), &removed);
                }
                CoreOutput::News { news, .. } => {
                    let mut batch = vec![news];
                    let is_update = |output: &CoreOutput| matches!(output, CoreOutput::News { .. });
                    while let Some(CoreOutput::News { news, .. }) = outputs.next_if(is_update) {
                        batch.push(news);
                    }
                    self.send_updates(batch);
                }
            }
        }
        self.tell_events();
    }

    fn send_updates(&mut self, batch: Vec<News>) {
        let Some(state) = self.core().and_then(Core::state) else { return };
        let batch: Vec<GroupNews> = batch.into_iter().map(|news| GroupNews::of(state, news)).collect();
        updates::messages(&batch, self.shared.feature_version()).iter().for_each(|message| self.send_to_all(message));
        self.handle_updates(batch);
    }

    /// Says something to all nodes that are connected to this one.
    pub(in crate::server::control) fn send_to_all(&mut self, words: &FromCore) {
        let known = self.visitors.iter().filter(|visitor| visitor.node.is_some() && !visitor.is_rival);
        let conns: Vec<ConnId> = known.map(|visitor| visitor.conn).collect();
        self.said.news += conns.len() as u64;
        let mut frame = Vec::new();
        encode(words, &mut frame);
        conns.into_iter().for_each(|conn| self.send_frame(conn, &frame));
    }

    /// Copies new events and, if due, updates the node that is furthest behind. Updating all nodes at once would delay
    /// the commit in flight.
    pub(in crate::server::control) fn tell_events(&mut self) {
        let Part::Core(core, _) = &self.part else { return };
        let Some(journal) = core.state().map(State::journal) else { return };
        if journal.next() > self.next_event {
            if let Some(state) = core.state() {
                self.shared.exchange.set_nodes(state.runs().map(|run| (run, !state.down().contains(&run))));
            }
            let events: Vec<Recorded> = journal.from(self.next_event).cloned().collect();
            self.next_event = self.hear_events(&events);
        }
        if self.events_due().is_none_or(|due| self.now < due) {
            return;
        }
        self.events_sent_at = self.now;
        let Part::Core(core, _) = &self.part else { return };
        let Some(journal) = core.state().map(State::journal) else { return };
        let wants = |visitor: &&mut Visitor| visitor.next_event.is_some_and(|next| next < journal.next());
        let Some(behind) = self.visitors.iter_mut().filter(wants).min_by_key(|visitor| visitor.next_event) else {
            return;
        };
        let Some(next) = behind.next_event.replace(journal.next()) else { return };
        let (conn, frames) = (behind.conn, event_frames(journal, next));
        self.said.events += 1;
        self.send_frame(conn, &frames);
    }

    /// Returns when the next visitor is told of events, if there are some that one was not told.
    pub(in crate::server::control) fn events_due(&self) -> Option<Instant> {
        let core = self.core()?;
        let next = core.state()?.journal().next();
        let round = if core.is_leader() { LEADER_TELLS_EVERY } else { OTHERS_TELL_EVERY };
        let told = self.visitors.iter().filter_map(|visitor| visitor.next_event);
        let (count, is_any_behind) = told.fold((0, false), |(count, is_any), told| (count + 1, is_any | (told < next)));
        is_any_behind.then(|| self.events_sent_at.saturating_add(round / count))
    }

    fn end_replaced(&self) -> ! {
        tracing::error!(
            node = self.facts.node.0,
            "this core store has been replaced; exiting; empty node.data_dir, start the node without --create, and \
             run `quorate core replace`"
        );
        std::process::exit(1);
    }

    /// Sends the full state to a node that has just connected.
    pub(in crate::server::control) fn tell_all(&mut self, conn: ConnId, node: NodeId) {
        let Some(state) = self.core().and_then(Core::state) else { return };
        let roster = state.roster();
        let unwelcome = roster.removed().contains(&node).then_some(FromCore::Unwelcome(Unwelcome::Removed));
        let current = state.latest(node).map(|run| FromCore::Current { run });
        let roster = [roster_message(state)];
        let news = state.groups().filter_map(|record| state.news(record.active().group));
        // Not batched: an outdated build must get as far as registering, to learn why it is refused.
        let news = news.map(|news| FromCore::from(&GroupNews::of(state, news)));
        let words: Vec<FromCore> = unwelcome.into_iter().chain(current).chain(roster).chain(news).collect();
        self.said.news += words.len() as u64;
        words.iter().for_each(|words| self.send(conn, words));
    }
}

/// Returns what nodes are told of the roster.
pub(in crate::server::control) fn roster_message(state: &State) -> FromCore {
    let (roster, upgrade) = (state.roster(), Some((state.journal().next(), state.upgrade_status())));
    let removed = roster.removed().iter().copied().collect();
    let quorums = state.quorum_policy().map(|policy| (state.journal().next(), policy));
    let users = Some((state.journal().next(), rules_of(state)));
    FromCore::Roster { version: roster.version(), doors: roster.doors().clone(), removed, upgrade, quorums, users }
}

/// Returns what tells of all events from this index on.
fn event_frames(journal: &Journal, next: u64) -> Vec<u8> {
    let events: Vec<Recorded> = journal.from(next).cloned().collect();
    let mut frames = Vec::new();
    events.chunks(EVENTS_PER_FRAME).for_each(|page| encode(&FromCore::Events(page.to_vec()), &mut frames));
    frames
}
