//! Values that are renamed or replaced before every chunk of a snapshot.

use super::*;

/// Copies two lists of `len` such elements, under the keys `{s}0` and `{s}1`, with the writes of `lines_at` before each chunk.
#[track_caller]
fn assert_copied((element, len): (&[u8], usize), chunk_bytes: usize, lines_at: impl Fn(usize) -> Vec<String>) {
    let (slots, mut sender, mut sent_bytes) = (store().slots(), SnapshotSender::start(), 0);
    let mut states = [State::new(slots), State::uncovered(slots)];
    let apply = |state: &mut State, write: &Encoded| {
        state.apply(EntryId::START, slots.first, LogTime(0), &write.command(), &mut AnswerSink::discard());
    };
    (0..len).for_each(|_| apply(&mut states[0], &build("rpush", [&b"{s}0"[..], element])));
    apply(&mut states[0], &encode("share {s}1 {s}0 list 0"));
    let has_ended = (0..200).any(|turn| {
        for line in lines_at(turn) {
            states.iter_mut().for_each(|state| apply(state, &encode(&line)));
        }
        let mut chunk = Vec::new();
        let is_last = sender.take(&mut states[0], chunk_bytes, &mut chunk).unwrap().is_last;
        assert_eq!(states[1].install(&chunk, is_last), Ok(()));
        sent_bytes += chunk.len();
        is_last
    });
    assert!(has_ended);
    assert_eq!(states[1].digest(), states[0].digest());
    assert!((2..200).contains(&(sent_bytes / (len * element.len()))), "{sent_bytes} bytes were sent");
}

fn rename(from: &str, to: &str) -> Vec<String> {
    vec![format!("share {to} {from} list 0"), format!("ltrim {from} 1 0")]
}

fn swap() -> Vec<String> {
    [rename("{s}0", "{s}2"), rename("{s}1", "{s}0"), rename("{s}2", "{s}1")].concat()
}

/// Credit alone makes no step that long.
#[test]
fn a_snapshot_ends_although_values_above_16_mib_are_swapped_before_every_chunk() {
    assert_copied((&vec![b'x'; 64 << 10], 280), 16 << 10, |_| swap());
}

#[test]
fn a_snapshot_ends_wherever_values_move_before_every_chunk() {
    let later = |first: &str, turn: usize| first.to_owned() + &"+".repeat(turn);
    let earlier = |turn: usize| if turn == 0 { "{s}0".to_owned() } else { format!("{{s}}-{}", 999 - turn) };
    let ahead = |turn: usize, number: usize| format!("{{s}}{}{number}", "9".repeat(turn));
    // The short lists are sent whole, and the long ones in steps.
    for (len, chunk_bytes) in [(8, 100), (400, 1000)] {
        let list = (&[b'x'; 50][..], len);
        assert_copied(list, chunk_bytes, |turn| rename(&later("{s}0", turn), &later("{s}0", turn + 1)));
        assert_copied(list, chunk_bytes, |turn| rename(&later("{s}1", turn), &later("{s}1", turn + 1)));
        assert_copied(list, chunk_bytes, |turn| rename(&earlier(turn), &earlier(turn + 1)));
        assert_copied(list, chunk_bytes, |turn| {
            [0, 1].map(|it| rename(&ahead(turn, it), &ahead(turn + 1, it))).concat()
        });
        assert_copied(list, chunk_bytes, |_| swap());
        assert_copied(list, chunk_bytes, |_| vec!["share {s}0 {s}1 list 0".to_owned()]);
    }
}
