//! Rewords errors that state machines produce when they apply an entry.
//!
//! Stored answers enter the digest that replicas compare, so those texts can never change at their source. The error
//! code and the order of the variable parts stay the same.

use std::borrow::Cow;

/// Returns the text to show for the error answer `stored`.
#[cold]
pub fn reword(stored: &[u8]) -> Cow<'_, [u8]> {
    let reworded = str::from_utf8(stored).ok().and_then(|text| TEXTS.iter().find_map(|row| rewrite(text, *row)));
    reworded.map_or(Cow::Borrowed(stored), |text| Cow::Owned(text.into_bytes()))
}

/// Matches `text` against `pattern` and copies what each `{}` matched into `template`.
fn rewrite(text: &str, (pattern, template): (&str, &str)) -> Option<String> {
    let mut literals = pattern.split("{}").zip(template.split("{}")).peekable();
    let (old, new) = literals.next()?;
    let (mut rest, mut out) = (text.strip_prefix(old)?, new.to_owned());
    while let Some((old, new)) = literals.next() {
        let field;
        (field, rest) = if literals.peek().is_some() { rest.split_once(old)? } else { (rest.strip_suffix(old)?, "") };
        out.extend([field, new]);
    }
    rest.is_empty().then_some(out)
}

/// Stored text and shown text.
const TEXTS: &[(&str, &str)] = &[
    ("ERR the command that was brought is none", "ERR malformed command envelope"),
    (
        "LEASEREQUIRED keys that are leased or protected stay; all others were deleted",
        "LEASEREQUIRED leased and protected keys were kept; all others were deleted",
    ),
    (
        "ERR {} staged writes were refused, all others have taken effect; the first of them: {}",
        "ERR {} staged writes were refused and the rest were applied; first error: {}",
    ),
    ("ERR this is no confirmation", "ERR malformed WAITLIST.CONFIRM command"),
    ("ERR nothing of that kind is done to requests that wait", "ERR unknown waitlist operation"),
    ("ERR these are no terms of a request", "ERR malformed WAITLIST.SUBMIT command"),
    (
        "OVERLOAD 1000000 retry after so many microseconds: {} requests wait, or have ended and are kept, under the \
         tag of this key, which is the most there can be",
        "OVERLOAD 1000000 this hash tag has reached the limit of {} pending or retained requests; retry in 1000000 \
         us",
    ),
    (
        "ERR no request {} waits under {}, or it ended long ago",
        "ERR no request {} under {}; it was never submitted or its retention has ended",
    ),
    (
        "DUPLICATE {} has said something else of {} before, which stays",
        "DUPLICATE {} already responded differently to {}; the first response stands",
    ),
    (
        "OVERLOAD what waits in this slot takes too much memory: try later",
        "OVERLOAD pending requests in this slot exceed their memory limit; retry later",
    ),
    ("ERR {} is none of those who confirm {}: {}", "ERR {} is not a party to {}; the parties are {}"),
    (
        "ERR {} parties have said something of {}, which is the most there can be",
        "ERR {} parties have already responded to {}, which is the limit",
    ),
    ("ERR {} has to say which {} {} has: FIELD {} value", "ERR {} must supply {} to confirm {}; add FIELD {} value"),
    (
        "ERR {} staged writes, which is the most: release its lease first",
        "ERR {} staged writes, which is the limit; release its lease first",
    ),
    (
        "ERR this node has no state machine of its host's own: it is given by the program that embeds the engine",
        "ERR no custom state machine is installed; only an embedding program can supply one",
    ),
    (
        "LEASEREQUIRED {}: a write needs the token of that lease (LEASE.USE resource token, or SET … FENCE token)",
        "LEASEREQUIRED {}: a write needs the token of that lease; send it as REQUEST.RUN key FENCE token DO command",
    ),
    (
        "LEASEREQUIRED {} is protected, and nobody has its lease: ask for it (LEASE.GRANT)",
        "LEASEREQUIRED {} is protected and not leased; acquire the lease with LEASE.GRANT",
    ),
    (
        "FENCED the token {} is over: {} was granted since",
        "FENCED the token {} is stale: {} was granted since; acquire the lease again",
    ),
    (
        "FENCED the token {} is over: its lease has ended",
        "FENCED the token {} is stale: its lease has ended; acquire the lease again",
    ),
    (
        "LEASEREQUIRED nobody has the lease of {}: ask for it (LEASE.GRANT)",
        "LEASEREQUIRED {} is not leased; acquire the lease with LEASE.GRANT",
    ),
    (
        "LEASEREQUIRED {}: only the token of that lease renews it, hands it on or ends it (FENCE token, or \
         LEASE.USE resource token)",
        "LEASEREQUIRED {}: to renew, transfer or release it, pass its token with FENCE or LEASE.USE",
    ),
    (
        "LEASEHELD {}, who has it for {} ms from each renewal: LEASE.TTL tells what is left of that, WAIT waits for \
         it",
        "LEASEHELD {}, with a TTL of {} ms; check LEASE.TTL, or queue with WAIT",
    ),
    (
        "LEASEHELD {} is about to be leased to somebody else",
        "LEASEHELD {} is being granted to another holder; queue with WAIT",
    ),
    ("ERR nothing of that kind is done to leases", "ERR unknown lease operation"),
    (
        "EXECUTED this request had its effect, as entry {}; its answer was too long to be kept",
        "EXECUTED this request was applied as entry {}; its reply was too large to retain",
    ),
    (
        "CLOSED the request was given up (REQUEST.CLOSE) before it came, and is never executed",
        "CLOSED REQUEST.CLOSE cancelled this request before it arrived; use a new id",
    ),
    (
        "OVERLOAD 1000000 retry after so many microseconds: {} MiB of answers are kept for requests under the tag \
         of this key",
        "OVERLOAD 1000000 this hash tag has reached the limit of {} MiB of retained replies; retry in 1000000 us",
    ),
    (
        "FORGOTTEN the session of this request is over: it may have been executed, and is not any more; open \
         another one (REQUEST.SESSION) for what is to be done now",
        "FORGOTTEN the session has expired and an earlier attempt may have been applied; check the data, then open \
         a new REQUEST.SESSION",
    ),
    ("ERR this is no event", "ERR malformed SM.APPLY command"),
    ("ERR there is no machine {}; SM.DEFINE makes one", "ERR there is no machine {}; create it with SM.DEFINE"),
    ("ERR this is no table of a machine", "ERR malformed state machine definition"),
    (
        "ERR hash exceeds maximum allowed size (64 MiB)",
        "ERR hash exceeds maximum allowed size (64 MiB); delete fields, or spread them over several keys",
    ),
    (
        "ERR collection exceeds maximum allowed size (64 MiB)",
        "ERR collection exceeds maximum allowed size (64 MiB); trim it, or run `quorate upgrade finalize`",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_text_keeps_its_code_and_fields() {
        let fill = |text: &str| (0..4).fold(text.to_owned(), |text, n| text.replacen("{}", &format!("{{é}}:{n}"), 1));
        for (stored, shown) in TEXTS {
            assert_eq!(stored.split(' ').next(), shown.split(' ').next());
            assert_eq!(stored.matches("{}").count(), shown.matches("{}").count(), "{stored}");
            assert_eq!(String::from_utf8_lossy(&reword(fill(stored).as_bytes())), fill(shown));
        }
    }

    #[test]
    fn other_errors_pass_unchanged() {
        for text in [&b"ERR syntax error"[..], b"ERR this is no event at all", b"ERR \xff", b""] {
            assert_eq!(reword(text), text);
        }
    }
}
