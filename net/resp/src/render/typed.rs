//! Writes typed answers, which have RESP3's types and any depth.

use quorate_engine::machine::answer::Answer;
use quorate_engine::machine::answer::typed::{Token, Tokens};

use super::Malformed;
use crate::{Encoder, Protocol, ReplyBuffer};

/// Writes the whole tree, or nothing. Its errors and words may come from a script, so they are not reworded.
pub(super) fn write<B: ReplyBuffer + ?Sized>(tokens: Tokens<'_>, out: &mut Encoder<'_, B>) -> Result<(), Malformed> {
    if !tokens.is_whole() {
        return Err(Malformed);
    }
    tokens.for_each(|token| write_token(token, out));
    Ok(())
}

/// Writes a node without its members.
#[inline(always)]
pub(super) fn write_token<B: ReplyBuffer + ?Sized>(token: Token<'_>, out: &mut Encoder<'_, B>) {
    let is_resp3 = out.protocol() == Protocol::V3;
    match token {
        Token::Plain(Answer::Ok) => out.ok(),
        Token::Plain(Answer::Nil) => out.null(),
        Token::Plain(Answer::Int(number)) => out.integer(number),
        Token::Plain(Answer::Bulk(bytes)) => out.bulk(bytes),
        Token::Plain(Answer::Word(word)) => out.simple_bytes(word),
        Token::Plain(Answer::Error(text)) => out.error_of_script(text),
        Token::Plain(Answer::Array { count, .. }) => out.array(count as usize),
        Token::Plain(Answer::Map { count, .. }) => out.map(count as usize),
        Token::Double(text) => out.double_text(text),
        Token::Set(count) => out.set(count as usize),
        Token::NullArray => out.null_array(),
        Token::Boolean(value) => out.boolean(value),
        Token::Pairs(count) if is_resp3 => out.array(count as usize),
        Token::Pairs(count) => out.array(2 * count as usize),
        Token::Named(count) if is_resp3 => out.map(count as usize),
        Token::Named(count) => out.array(count as usize),
        Token::Pair if is_resp3 => out.array(2),
        Token::Name if !is_resp3 => out.array(2),
        Token::Pair | Token::Name => {}
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::machine::answer::AnswerSink;

    use super::super::{MALFORMED, Shape, write_one};
    use super::*;

    const ONE: Token<'_> = Token::Plain(Answer::Int(1));

    /// Returns the replies in RESP2 and RESP3, with `|` for the ends of lines.
    fn rendered(tokens: &[Token<'_>]) -> [String; 2] {
        let mut answer = Vec::new();
        AnswerSink::into(&mut answer).typed(|sink| tokens.iter().for_each(|token| sink.token(*token)));
        [Protocol::V2, Protocol::V3].map(|protocol| {
            let mut reply = Vec::new();
            write_one(Shape::Reply, &answer, b"", 0, &mut Encoder::new(&mut reply, protocol));
            reply.escape_ascii().to_string().replace("\\r\\n", "|")
        })
    }

    #[test]
    fn each_protocol_gets_its_own_types() {
        let scored = [Token::Pairs(1), Token::Pair, ONE, Token::Double(b"1.5")];
        assert_eq!(rendered(&scored), ["*2|:1|$3|1.5|", "*1|*2|:1|,1.5|"]);
        assert_eq!(rendered(&[Token::Named(1), Token::Name, ONE, Token::NullArray]), ["*1|*2|:1|*-1|", "%1|:1|_|"]);
        assert_eq!(rendered(&[Token::Set(1), Token::Boolean(true)]), ["*1|:1|", "~1|#t|"]);
    }

    #[test]
    fn bytes_of_a_script_do_not_break_the_framing() {
        let (word, error) = (Token::Plain(Answer::Word(b"a\r\n\xff")), Token::Plain(Answer::Error(b"\n:1")));
        assert_eq!(rendered(&[Token::Set(3), word, error, Token::Double(b"1\r\n")])[1], "~3|+a  \\xff|- :1|,1  |");
    }

    #[test]
    fn depth_is_not_limited() {
        let tokens = [vec![Token::Set(1); 100_000], vec![ONE]].concat();
        assert_eq!(rendered(&tokens)[0], "*1|".repeat(100_000) + ":1|");
    }

    #[test]
    fn anything_but_one_tree_is_one_error() {
        for tokens in [&[][..], &[Token::Set(2), ONE], &[ONE, ONE]] {
            assert_eq!(rendered(tokens)[0], format!("-{MALFORMED}|"));
        }
    }
}
