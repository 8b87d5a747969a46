//! Writes a transition table in the form that `SM.DEFINE` accepts.

use super::{Chart, Rule};

impl Chart<'_> {
    /// Returns the table as TOML. Bytes that are not UTF-8, which only native clients can define, become U+FFFD.
    pub(super) fn to_toml(self) -> String {
        let mut lines = vec![format!("initial = {}", quoted(self.initial))];
        for Rule { from, event, to, action, above, below, count } in self.rules() {
            lines.push("\n[[rule]]".to_owned());
            let texts = [("from", from), ("event", event), ("to", to), ("action", action)];
            let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
            lines.extend(texts.map(|(name, text)| format!("{name} = {}", quoted(text))));
            lines.extend(above.map(|bound| format!("above = {bound:?}")));
            lines.extend(below.map(|bound| format!("below = {bound:?}")));
            lines.extend((count > 0).then(|| format!("count = {count}")));
        }
        lines.join("\n") + "\n"
    }
}

fn quoted(text: &[u8]) -> String {
    let escape = |character: char| match character {
        '"' | '\\' => format!("\\{character}"),
        _ if character.is_control() => format!("\\u{:04X}", u32::from(character)),
        _ => character.to_string(),
    };
    format!("\"{}\"", String::from_utf8_lossy(text).chars().map(escape).collect::<String>())
}
