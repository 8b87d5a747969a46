use quorate_engine::machine::answer::typed::Token;
use quorate_engine::machine::answer::{Answer, AnswerSink};

use super::*;
use crate::render::{QueuedReply, Shape, write_exec, write_many, write_one};
use crate::{Encoder, Protocol};

fn written(codes: ErrorCodes, write: impl FnOnce(&mut Encoder<'_, Vec<u8>>)) -> String {
    let mut reply = Vec::new();
    write(&mut Encoder::new(&mut reply, Protocol::V2).with_error_codes(codes));
    String::from_utf8(reply).unwrap().replace("\r\n", "|")
}

/// Returns how the errors begin that the manual lists under a heading.
fn documented(heading: &str) -> Vec<String> {
    let section = include_str!("../../../../docs/errors.md").split("\n## ").find(|it| it.starts_with(heading)).unwrap();
    let starts = section.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next());
    let errors: Vec<String> = starts.map(|start| start.replace("microseconds", "1000")).collect();
    assert!(!errors.is_empty(), "{heading}");
    errors
}

#[test]
fn of_the_documented_errors_only_passing_refusals_get_a_redis_code() {
    // Redis has the first two, a retry does not help with the next four, and only the native client reports the last.
    const KEPT: [&str; 7] = ["LOADING", "OOM", "DIVERGED", "FROZEN", "NOMACHINE", "LOADFAILED", "TIMEOUT"];
    for error in documented("No effect: the cluster cannot serve the request now") {
        assert_eq!(
            added_code(&error, ErrorCodes::Redis, Extent::Request).is_none(),
            KEPT.contains(&error.as_str()),
            "{error}"
        );
    }
    for heading in ["The write may have taken effect", "No effect: the request must change"] {
        for error in documented(heading) {
            assert_eq!(added_code(&error, ErrorCodes::Redis, Extent::Request), None, "{error}");
        }
    }
}

#[test]
fn a_refusal_gets_a_redis_code_however_it_is_written() {
    for (text, added) in [
        ("UNAVAILABLE this node is shutting down", "CLUSTERDOWN "),
        ("NOQUORUM have 1 need 2", "NOREPLICAS "),
        ("NOTLEADER node 2 leads group 0", "TRYAGAIN "),
        ("OVERLOAD 1000 the log is full", "TRYAGAIN "),
        ("OVERLOAD the leases take too much memory", "OOM "),
        ("UNAVAILABLE group 3 has panicked on node 1, which is a bug", ""),
        ("UNKNOWN one part failed with: NOQUORUM have 1 need 2", ""),
        ("SINKUNAVAILABLE entry 1.2 is committed", ""),
        ("TRYAGAIN the leader is renewing its read lease", ""),
        ("ERR hash exceeds maximum allowed size (64 MiB)", "LIMIT "),
        ("ERR unknown command 'the reply is longer than that'", ""),
        ("ERR NOQUORUM is not a command", ""),
        ("", ""),
    ] {
        let (head, tail) = text.split_at(text.len().min(3));
        let always = if ["NOREPLICAS ", "LIMIT "].contains(&added) { added } else { "" };
        for (codes, added) in [(ErrorCodes::Quorate, always), (ErrorCodes::Redis, added)] {
            let reply = written(codes, |out| {
                out.error(text);
                out.error_args(format_args!("{head}{tail}"));
                out.error_bytes(&[head.as_bytes(), tail.as_bytes()]);
            });
            assert_eq!(reply, format!("-{added}{text}|").repeat(3));
            assert_eq!(untranslated(format!("{added}{text}").as_bytes()), text.as_bytes());
        }
    }
}

#[test]
fn data_and_the_errors_of_a_script_stay_as_they_are() {
    const TEXT: &[u8] = b"NOQUORUM mine";
    let tokens = [Answer::Bulk(TEXT), Answer::Word(TEXT), Answer::Error(TEXT)].map(Token::Plain);
    for (token, reply) in tokens.into_iter().zip(["$13|NOQUORUM mine|", "+NOQUORUM mine|", "-NOQUORUM mine|"]) {
        let mut answer = Vec::new();
        AnswerSink::into(&mut answer).typed(|sink| sink.token(token));
        assert_eq!(written(ErrorCodes::Redis, |out| write_one(Shape::Reply, &answer, b"", 0, out)), reply);
    }
}

#[test]
fn a_transaction_gets_a_code_to_retry_only_if_none_of_it_has_run() {
    let exec = |answer: &[u8]| {
        let replies = vec![QueuedReply::Answer(Shape::Reply, Box::default()); 2];
        written(ErrorCodes::Redis, |out| write_exec(&replies, answer, 0, out))
    };
    let (mut whole, mut partial) = (Vec::new(), Vec::new());
    AnswerSink::into(&mut whole).error("OVERLOAD 1000 full");
    AnswerSink::into(&mut partial).array(2);
    AnswerSink::into(&mut partial).int(1);
    partial.extend_from_slice(&whole);
    assert_eq!(exec(&whole), "-TRYAGAIN OVERLOAD 1000 full|");
    assert_eq!(exec(&partial), "*2|:1|-OOM OVERLOAD 1000 full|");
}

#[test]
fn the_error_of_one_part_gets_no_code_to_retry() {
    let (mut parts, mut list) = (Vec::new(), Vec::new());
    AnswerSink::into(&mut parts).int(1);
    AnswerSink::into(&mut parts).error("OVERLOAD 1000 full");
    AnswerSink::into(&mut list).array(2);
    list.extend_from_slice(&parts);
    let sum = written(ErrorCodes::Redis, |out| write_many(Shape::Sum, &parts, 2, b"", 0, out));
    assert_eq!(sum, "-OOM OVERLOAD 1000 full|");
    let nested = written(ErrorCodes::Redis, |out| write_one(Shape::Reply, &list, b"", 0, out));
    assert_eq!(nested, "*2|:1|-OOM OVERLOAD 1000 full|");
}
