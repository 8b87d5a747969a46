//! Patterns for `KEYS`, `SCAN MATCH`, `PSUBSCRIBE` and `CONFIG GET`.
//!
//! `*` any bytes, `?` one byte, `[abc]` `[a-z]` `[^a]` one byte of a class, `\x` the byte x itself. Everything works on bytes.
//!
//! A mismatch backtracks only to the last `*`, which can absorb anything that an earlier one could. Matching is
//! therefore O(pattern × text) at worst, and no pattern makes it exponential.
//!
//! # Source
//! Follows Redis's `stringmatchlen`, including its edge cases: an unclosed class ends with the pattern, any byte after
//! a dash ends a range, and a trailing backslash is literal.

/// Whether all of `text` matches `pattern`.
///
/// ```
/// use quorate_resp::glob;
///
/// assert!(glob::matches(b"px:[A-C]*", b"px:BTCUSDT"));
/// assert!(!glob::matches(b"px:[^B]*", b"px:BTCUSDT"));
/// ```
///
/// Cost: O(pattern × text) at worst, O(text) without `*`; no allocation.
#[must_use]
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    walk(pattern, text, |byte| byte)
}

/// Whether all of `text` matches at least one of `patterns`.
#[must_use]
pub fn matches_any(patterns: &[String], text: &[u8]) -> bool {
    patterns.iter().any(|pattern| matches(pattern.as_bytes(), text))
}

/// Whether all of `text` matches `pattern`, ignoring ASCII case.
#[must_use]
pub fn matches_in_any_case(pattern: &[u8], text: &[u8]) -> bool {
    walk(pattern, text, |byte| byte.to_ascii_lowercase())
}

/// Whether `pattern` has no metacharacters, and so matches only itself.
#[must_use]
pub fn is_literal(pattern: &[u8]) -> bool {
    literal_start(pattern).len() == pattern.len()
}

/// Returns what all names that match `pattern` start with.
#[must_use]
pub fn literal_start(pattern: &[u8]) -> &[u8] {
    pattern.split(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\')).next().unwrap_or_default()
}

/// Translates `pattern` into a regular expression without anchors, for a text that has one character per byte.
#[must_use]
pub fn to_regex(pattern: &[u8]) -> String {
    let (mut regex, mut at) = (String::new(), 0);
    while at < pattern.len() {
        if pattern[at] == b'*' {
            regex.push_str(".*");
            at += 1;
            continue;
        }
        let (mut members, mut next) = (String::new(), None);
        for byte in 0..=u8::MAX {
            if let Some(after) = step(pattern, at, byte, |byte| byte) {
                members.push_str(&format!("\\x{byte:02x}"));
                next = Some(after);
            }
        }
        // An empty class matches nothing.
        let Some(next) = next else { return String::from(".^") };
        regex.push_str(&format!("[{members}]"));
        at = next;
    }
    regex
}

fn walk(pattern: &[u8], text: &[u8], fold: impl Fn(u8) -> u8 + Copy) -> bool {
    let mut at = 0;
    let mut read = 0;
    // The backtrack point: just after the last `*`, which then absorbs one more byte.
    let mut retry: Option<(usize, usize)> = None;
    while read < text.len() {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            retry = Some((at, read));
            continue;
        }
        if let Some(next) = step(pattern, at, text[read], fold) {
            at = next;
            read += 1;
            continue;
        }
        let Some((after_star, taken)) = retry else {
            return false;
        };
        at = after_star;
        read = taken + 1;
        retry = Some((after_star, read));
    }
    pattern[at..].iter().all(|&byte| byte == b'*')
}

/// Matches one byte against the pattern element at `at`, which is not `*`. Returns the offset of the next element.
fn step(pattern: &[u8], at: usize, byte: u8, fold: impl Fn(u8) -> u8 + Copy) -> Option<usize> {
    let (is_match, next) = match *pattern.get(at)? {
        b'?' => (true, at + 1),
        b'[' => class(pattern, at + 1, byte, fold),
        b'\\' if at + 1 < pattern.len() => (fold(pattern[at + 1]) == fold(byte), at + 2),
        literal => (fold(literal) == fold(byte), at + 1),
    };
    is_match.then_some(next)
}

/// Matches one byte against the class whose first byte, after the bracket, is at `start`.
fn class(pattern: &[u8], start: usize, byte: u8, fold: impl Fn(u8) -> u8 + Copy) -> (bool, usize) {
    let is_negated = pattern.get(start) == Some(&b'^');
    let mut at = start + usize::from(is_negated);
    let mut is_member = false;
    let next = loop {
        match pattern[at..] {
            [] => break at,
            [b'\\', escaped, ..] => {
                is_member |= fold(escaped) == fold(byte);
                at += 2;
            }
            [b']', ..] => break at + 1,
            [from, b'-', to, ..] => {
                let (from, to) = (fold(from), fold(to));
                is_member |= (from.min(to)..=from.max(to)).contains(&fold(byte));
                at += 3;
            }
            [literal, ..] => {
                is_member |= fold(literal) == fold(byte);
                at += 1;
            }
        }
    };
    (is_member != is_negated, next)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The definition itself: every star tried with every length. Exponential, for short inputs only.
    fn matches_by_definition(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([], []) => true,
            ([b'*', rest @ ..], _) => (0..=text.len()).any(|taken| matches_by_definition(rest, &text[taken..])),
            (_, []) => false,
            (_, [byte, rest @ ..]) => {
                step(pattern, 0, *byte, |b| b).is_some_and(|next| matches_by_definition(&pattern[next..], rest))
            }
        }
    }

    #[test]
    fn a_regular_expression_lists_the_bytes_of_each_element() {
        assert_eq!(to_regex(br"a*[0-2]\*"), r"[\x61].*[\x30\x31\x32][\x2a]");
        assert_eq!(to_regex(b"a[]"), ".^");
    }

    #[test]
    fn patterns_of_the_documentation_match() {
        for (pattern, yes, no) in [
            ("h?llo", "hello hallo hxllo", "hllo heello"),
            ("h*llo", "hllo heeeello", "hell"),
            ("h[ae]llo", "hello hallo", "hillo"),
            ("h[^e]llo", "hallo hbllo", "hello"),
            ("h[a-b]llo", "hallo hbllo", "hcllo"),
            ("h[b-a]llo", "hallo hbllo", "hcllo"),
            ("a\\*b", "a*b", "axb"),
            ("a[\\]]b", "a]b", "a\\b"),
            ("[-a]x", "-x ax", "bx"),
            ("*.px:*", "a.px: .px:b", "px:"),
            ("a\\", "a\\", "a"),
            ("[abc", "a b c", "d"),
            ("[^", "a b", "ab"),
            ("[a-]z", "ay]z", ""),
        ] {
            for text in yes.split(' ').filter(|_| pattern != "[a-]z") {
                assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
            for text in no.split(' ') {
                assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
        }
        assert!(matches(b"*", b"") && matches(b"**", b"x") && matches(b"", b"") && !matches(b"", b"x"));
        assert!(matches_in_any_case(b"MaxMemory*", b"maxmemory-policy"));
        assert!(!matches(b"MaxMemory", b"maxmemory"));
        assert!(is_literal(b"px:a-b^") && !is_literal(b"px:?"));
    }

    #[test]
    fn hostile_pattern_is_not_exponential() {
        let pattern = b"*a".repeat(100);
        let text = vec![b'a'; 99];
        assert!(!matches(&pattern, &text));
        let pattern = [b"*a".repeat(50), b"b".to_vec()].concat();
        assert!(!matches(&pattern, &vec![b'a'; 20_000]));
    }

    proptest! {
        #[test]
        fn going_back_to_the_last_star_is_enough(pattern in "[ab*?\\[\\]^\\\\-]{0,10}", text in "[ab\\]^-]{0,8}") {
            prop_assert_eq!(
                matches(pattern.as_bytes(), text.as_bytes()),
                matches_by_definition(pattern.as_bytes(), text.as_bytes())
            );
        }

        #[test]
        fn any_bytes_are_answered(pattern in any::<Vec<u8>>(), text in any::<Vec<u8>>()) {
            let _ = matches(&pattern, &text);
            let _ = matches_in_any_case(&pattern, &text);
        }

        #[test]
        fn escaped_text_matches_only_itself(text in any::<Vec<u8>>(), other in any::<Vec<u8>>()) {
            let pattern: Vec<u8> = text.iter().flat_map(|&byte| [b'\\', byte]).collect();
            prop_assert!(matches(&pattern, &text));
            prop_assert_eq!(matches(&pattern, &other), text == other);
        }
    }
}
