use quorate_engine::machine::answer::AnswerSink;
use quorate_engine::machine::answer::typed::Token;

use super::*;
use crate::Protocol;
use crate::error_codes::ErrorCodes;
use crate::render::{write_exec, write_one};

const LEN: usize = 300;

fn answer(write: impl FnOnce(&mut AnswerSink<'_>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut AnswerSink::into(&mut bytes));
    bytes
}

/// Checks that slices of any length give the reply that `write` does. Returns how many the shortest ones are.
fn check(large: impl Fn() -> LargeReply, write: impl Fn(&mut Out<'_>)) -> usize {
    let mut count_max = 0;
    for protocol in [Protocol::V2, Protocol::V3] {
        let mut expected = Vec::new();
        write(&mut Encoder::new(&mut expected, protocol).with_error_codes(ErrorCodes::Redis));
        for steps in [0, 3, usize::MAX] {
            let (mut large, mut reply) = (large(), Vec::new());
            for count in 1.. {
                count_max = count_max.max(count);
                let out = &mut Encoder::new(&mut reply, protocol).with_error_codes(ErrorCodes::Redis);
                match large.render(out, &mut Budget::of_steps(steps)) {
                    Progress::Unfinished => continue,
                    Progress::Finished => {}
                    Progress::Failed(text) => reply = format!("-{text}\r\n").into(),
                }
                break;
            }
            assert_eq!(reply.escape_ascii().to_string(), expected.escape_ascii().to_string());
        }
    }
    count_max
}

fn check_answer(answer: &[u8]) -> usize {
    check(|| LargeReply::of_answer(Shape::Reply, answer).unwrap(), |out| write_one(Shape::Reply, answer, b"", 0, out))
}

/// Returns a list whose last member `write_last` gives.
fn list(write_last: impl FnOnce(&mut AnswerSink<'_>)) -> Vec<u8> {
    answer(|sink| {
        sink.array(LEN + 1);
        for number in 0..LEN {
            sink.map(1);
            sink.count(number);
            sink.nil();
        }
        write_last(sink);
    })
}

#[test]
fn a_tree_is_rendered_in_slices() {
    assert!(check_answer(&list(|sink| sink.error("OOM full"))) > 3 * LEN / NODES_PER_STEP);
}

#[test]
fn a_malformed_tree_is_one_error_however_late_that_shows() {
    check_answer(&list(|_| {}));
    check_answer(&list(|sink| sink.word("\u{e9}")));
    check_answer(&[list(|sink| sink.ok()), answer(|sink| sink.ok())].concat());
    for depth in DEPTH_MAX - 2..DEPTH_MAX + 2 {
        check_answer(&list(|sink| (0..=depth).rev().for_each(|left| sink.array(left.min(1)))));
    }
}

#[test]
fn a_typed_answer_is_rendered_in_slices() {
    for count in [LEN - 1, LEN, LEN + 1] {
        let pair = [Token::Pair, Token::Plain(Answer::Bulk(b"m")), Token::Double(b"1.5")];
        let scored = answer(|sink| {
            sink.typed(|sink| {
                sink.counted(Token::Pairs, count);
                pair.repeat(LEN).into_iter().for_each(|token| sink.token(token));
            });
        });
        assert!(check_answer(&scored) > LEN / NODES_PER_STEP);
    }
}

#[test]
fn long_strings_are_not_copied_twice() {
    let strings = answer(|sink| {
        sink.array(LEN);
        (0..LEN).for_each(|_| sink.bulk(&[0; 1000]));
    });
    assert!(LargeReply::of_answer(Shape::Reply, &strings).is_none());
    assert!(LargeReply::of_answer(Shape::Reply, &answer(|sink| sink.bulk(&strings))).is_none());
}

#[test]
fn lists_are_joined_in_the_order_of_their_parts() {
    let of = |number: usize| {
        answer(|sink| {
            sink.array(number % 3);
            (0..number % 3).for_each(|_| sink.count(number));
        })
    };
    for last in [of(1), answer(|sink| sink.error("WRONGTYPE no")), answer(|sink| sink.ok()), Vec::new()] {
        let lists: Vec<_> = (0..LEN).map(of).chain([last]).collect();
        let (mut arrived, mut parts) = (Vec::new(), Vec::new());
        for list in lists.iter().rev() {
            parts.insert(0, arrived.len()..arrived.len() + list.len());
            arrived.extend_from_slice(list);
        }
        let whole = |out: &mut Out<'_>| write_many(Shape::List, &lists.concat(), lists.len(), b"", 0, out);
        assert!(check(|| LargeReply::of_lists(arrived.clone(), parts.clone()), whole) > LEN / NODES_PER_STEP);
    }
}

#[test]
fn the_reply_to_exec_is_rendered_in_slices() {
    let kinds = [QueuedReply::Answer(Shape::Reply, Box::default()), QueuedReply::Simple("PONG")];
    let replies: Arc<[_]> = kinds.iter().cycle().take(2 * LEN + 4).cloned().collect();
    let answers = list(|sink| sink.error("OOM full"));
    let large = || LargeReply::of_exec(&replies, &answers, 0).unwrap();
    assert!(check(large, |out| write_exec(&replies, &answers, 0, out)) > LEN / NODES_PER_STEP);
    assert!(LargeReply::of_exec(&replies, &answer(|sink| sink.nil()), 0).is_none());
}

#[test]
fn pieces_are_joined_in_slices() {
    let large = || LargeReply::of_pieces([b"*1\r\n".to_vec(), b":1\r\n".to_vec()].into());
    assert_eq!(check(large, |out| out.encoded(b"*1\r\n:1\r\n")), 3);
}
