//! `[eviction]`: the keys that make room when memory is short.

use super::keys::KeyId;
use super::settings::Settings;
use super::value::Value;

impl Settings {
    /// Returns the patterns of the keys that may be evicted; none if eviction is off.
    pub(crate) fn eviction_keys(&self) -> &[String] {
        if let Some(Value::Patterns(patterns)) = self.value(KeyId::EvictionKeys) {
            patterns
        } else {
            self.read_through()
        }
    }

    /// Returns the nearest of Redis's policies. Job queues ask for `noeviction`, to learn whether their own keys are safe. A key
    /// that no pattern names is, so only a pattern for all keys of the cluster or of a database changes the answer.
    pub(crate) fn maxmemory_policy(&self) -> &'static str {
        if self.eviction_keys().iter().any(|pattern| is_catch_all(pattern)) { "allkeys-lfu" } else { "noeviction" }
    }
}

fn is_catch_all(pattern: &str) -> bool {
    let in_database = pattern.strip_prefix("{db").and_then(|rest| rest.split_once('}')).map(|(_, rest)| rest);
    let rest = in_database.unwrap_or(pattern);
    rest.contains('*') && rest.chars().all(|letter| matches!(letter, '*' | '?'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pattern_for_all_keys_is_a_catch_all() {
        assert_eq!(["*", "?*", "{db1}*", "{db*}*"].map(is_catch_all), [true; 4]);
        assert_eq!(["cache:*", "*:page", "{db1}page:*", "{user}*", "?"].map(is_catch_all), [false; 5]);
    }
}
