use core::time::Duration;

use super::*;
use crate::base::ids::{EntryId, Epoch, LogIndex};
use crate::base::slots::{SlotRange, slot_of};
use crate::base::time::LogTime;
use crate::machine::answer::{Answer, AnswerSink};
use crate::machine::application::{Contents, lane};
use crate::machine::caller::attribute;
use crate::machine::carried::Carried;
use crate::machine::collections;
use crate::machine::command::{Command, Flags, Op};
use crate::machine::floor;
use crate::machine::state::State;

const ALL: SlotRange = SlotRange { first: Slot(0), last: Slot(16_383) };

/// Whose node has received a command, and what that node knew of the upgrade.
type Sender = (Option<&'static str>, UpgradeStage);

const ANN: Sender = (Some("ann"), UpgradeStage::Finalized);
const BOB: Sender = (Some("bob"), UpgradeStage::Finalized);
const DEFAULT: Sender = (None, UpgradeStage::Finalized);
const ANN_BEFORE: Sender = (Some("ann"), UpgradeStage::Pending);

/// Returns a number or a word, or `-` and the code of an error.
fn run(state: &mut State, (user, upgrade): Sender, command: &Command<'_>) -> String {
    let logged = attribute(command, user, upgrade);
    let command = logged.as_deref().map_or(*command, |bytes| Command::check(bytes).unwrap());
    assert!(!command.needs_upgrade(upgrade));
    let (id, mut answer) = (EntryId { epoch: Epoch(1), index: LogIndex(1) }, Vec::new());
    state.apply(id, slot_of(command.routing_key()), LogTime(0), &command, &mut AnswerSink::into(&mut answer));
    let (answer, _) = Answer::read(&answer).unwrap();
    if let Answer::Error(text) = answer {
        format!("-{}", String::from_utf8_lossy(text).split(' ').next().unwrap())
    } else if let Answer::Word(word) = answer {
        String::from_utf8_lossy(word).into_owned()
    } else if let Answer::Int(number) = answer {
        number.to_string()
    } else {
        format!("{answer:?}")
    }
}

fn send(state: &mut State, sender: Sender, id: &[u8], write: &Command<'_>) -> String {
    let mut bytes = Vec::new();
    write.encode_into(&mut bytes);
    run(state, sender, &Carried { fence: None, request: Some(id) }.around(&bytes))
}

fn add(state: &mut State, sender: Sender, id: &[u8], number: i64) -> String {
    send(state, sender, id, &Command { number, ..Command::new(Op::Increment, b"k") })
}

fn application_id(id: &[u8]) -> Vec<u8> {
    ApplicationId::encode(b"k", id, Contents::default(), Duration::from_secs(10)).unwrap()
}

#[test]
fn each_user_has_its_own_ids_and_sources() {
    let longest = application_id(&[b'x'; 64]);
    for (id, again) in [(&longest[..], ["1", "2", "3"]), (b"feed#1", ["DUPLICATE"; 3])] {
        let mut state = State::new(ALL);
        for replies in [["1", "2", "3"], again] {
            assert_eq!([DEFAULT, ANN, BOB].map(|sender| add(&mut state, sender, id, 1)), replies);
        }
    }
}

#[test]
fn the_reply_under_a_session_is_only_for_its_user() {
    let mut state = State::new(ALL);
    let replies = [ANN, BOB, DEFAULT, ANN].map(|sender| add(&mut state, sender, b"0-1-a", 1));
    assert_eq!(replies, ["1", "-DUPLICATE", "-DUPLICATE", "1"]);
}

#[test]
fn a_write_takes_effect_once_whichever_attempt_lacks_its_scope() {
    for (id, again) in [(&application_id(b"7")[..], "1"), (b"0-1-a", "1"), (b"feed#1", "DUPLICATE")] {
        for senders in [[ANN_BEFORE, ANN], [ANN, ANN_BEFORE]] {
            let mut state = State::new(ALL);
            assert_eq!(senders.map(|sender| add(&mut state, sender, id, 1)), ["1", again]);
        }
    }
}

#[test]
fn the_ids_of_lanes_and_shared_sources_get_no_scope() {
    for id in [&lane::encode(b"a", 1, LogTime(1))[..], b"ingest:ingest-ba7816bf8f01cfea.runs#1"] {
        assert_eq!(Scope::encode(id, Some("ann"), UpgradeStage::Finalized), None);
    }
}

#[test]
fn a_name_that_only_begins_like_a_shared_one_belongs_to_its_user() {
    for id in ["ingest:feed#1", "ingest:ingest-orders-of-monday.a#1", "ingest:ingest-ba7816bf8f01cfea#1"] {
        let mut state = State::new(ALL);
        assert_eq!([ANN, BOB].map(|sender| add(&mut state, sender, id.as_bytes(), 1)), ["1", "2"], "{id}");
    }
}

#[test]
fn another_write_under_the_highest_number_is_an_error() {
    let mut state = State::new(ALL);
    let sent = [(b"feed#1", 1), (b"feed#2", 1), (b"feed#2", 5), (b"feed#2", 1), (b"feed#1", 5)];
    let replies = sent.map(|(id, number)| add(&mut state, ANN, id, number));
    assert_eq!(replies, ["1", "2", "-DUPLICATE", "DUPLICATE", "DUPLICATE"]);
    // The digest is part of a snapshot.
    let mut successor = State::new(ALL);
    successor.inherit(&mut state, 0).unwrap();
    assert_eq!(add(&mut successor, ANN, b"feed#2", 5), "-DUPLICATE");
}

#[test]
fn the_retry_of_a_write_that_has_failed_is_an_error_from_feature_version_7() {
    for (sender, again) in [(ANN, "-DUPLICATE"), (ANN_BEFORE, "DUPLICATE")] {
        let mut state = State::new(ALL);
        send(&mut state, sender, b"feed#1", &Command { value: b"text", ..Command::new(Op::Set, b"k") });
        assert_eq!([1, 1].map(|number| add(&mut state, sender, b"feed#2", number)), ["-ERR", again]);
        assert_eq!(send(&mut state, sender, b"feed#2", &Command::new(Op::Persist, b"k")), "DUPLICATE");
    }
}

#[test]
fn the_forms_in_which_ingest_repeats_a_write_are_duplicates() {
    let (mut state, set) = (State::new(ALL), Command::new(Op::Set, b"k"));
    send(&mut state, ANN, b"feed#1", &set);
    for write in [Command::new(Op::Persist, b"k"), Command { flags: Flags::IF_ABSENT, ..set }] {
        assert_eq!(send(&mut state, ANN, b"feed#1", &write), "DUPLICATE");
    }
}

#[test]
fn a_refusal_that_an_operator_can_cure_uses_up_no_number_from_feature_version_7() {
    let words: [&[u8]; 5] = [b"k", b"group", b"consumer", b"0", b"1-1"];
    let claim = collections::find("xclaim").unwrap().encode(words.into_iter(), 0);
    for (sender, next) in [(ANN, "1"), (ANN_BEFORE, "DUPLICATE")] {
        let mut state = State::new(ALL);
        assert_eq!(send(&mut state, sender, b"feed#1", &claim.command()), "-NOGROUP");
        assert_eq!(add(&mut state, sender, b"feed#1", 1), next);
    }
}

#[test]
fn floors_and_forgetting_concern_one_user() {
    let mut state = State::new(ALL);
    for (sender, id) in [(ANN_BEFORE, b"feed.0#1"), (ANN, b"feed.0#5"), (BOB, b"feed.0#3")] {
        assert_ne!(add(&mut state, sender, id, 1), "DUPLICATE");
    }
    run(&mut state, ANN, &floor::raise(Slot(0), b"feed.0", 9).command());
    let sent = [(ANN, b"feed.0#9"), (ANN_BEFORE, b"feed.0#9"), (DEFAULT, b"feed.0#1"), (BOB, b"feed.0#3")];
    assert_eq!(sent.map(|(sender, id)| add(&mut state, sender, id, 1)), ["DUPLICATE"; 4]);
    assert_eq!(add(&mut state, BOB, b"feed.0#4", 1), "4");
    run(&mut state, ANN, &floor::forget_all(Slot(0), b"feed.").command());
    assert_eq!([ANN, BOB].map(|sender| add(&mut state, sender, b"feed.0#1", 1)), ["5", "DUPLICATE"]);
    run(&mut state, BOB, &floor::forget(Slot(0), b"feed.0").command());
    assert_eq!([ANN, BOB].map(|sender| add(&mut state, sender, b"feed.0#1", 1)), ["DUPLICATE", "6"]);
}
