//! Reads the pages of a restore. Where each node has its own file, the consistent core first decides which is loaded.

use quorate_engine::flat::{FlatMap, FlatSet};
use quorate_engine::ids::CpuId;
use quorate_engine::sink::Row;
use serde::{Deserialize, Serialize};

use crate::context::exchange::SinkMessage;
use crate::context::sink_queue::{LoadHalt, Page};

use super::copies::{Age, BUNDLE, Bundle, Copies, Verdict};
use super::{Database, Writer, core_keys};

/// Prefix of the core keys that hold a [`Bundle`].
const COPIES_KEY: &str = "quorate:copies:";

/// The reply to `SINK PROGRESS`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// Whether every replica writes its own database, rather than the leader a shared one.
    pub per_node: bool,
    /// Groups that have nothing left to load, and that this node's database follows again.
    pub restored: FlatSet<u32>,
    /// This and the next two are sums of `CpuProgress`.
    pub unrestored: u64,
    pub loaded: u64,
    pub rewritten: u64,
    /// How many groups were loaded from an unfinished copy.
    pub partial: u64,
    /// How many keys were set aside when their groups were loaded.
    #[serde(default)]
    pub stale: u64,
    /// What the load is waiting for.
    pub waiting: Option<String>,
    /// Why it has failed.
    pub error: Option<String>,
}

impl Writer<'_> {
    /// Answers every page. The groups of one bundle share their round trips to the core.
    pub(super) fn read_pages(&mut self, database: &mut dyn Database, pages: &[(CpuId, Page)]) {
        let mut bundles: FlatMap<u32, Vec<&(CpuId, Page)>> = FlatMap::new();
        pages.iter().for_each(|page| bundles.entry(page.1.group.0 / BUNDLE).or_default().push(page));
        for (number, requests) in bundles {
            let pages: Vec<&Page> = requests.iter().map(|(_, page)| page).collect();
            let read = self.read_bundle(database, &format!("{COPIES_KEY}{number}"), &pages);
            let read = read.unwrap_or_else(|halt| vec![Err(halt); pages.len()]);
            for ((cpu, page), rows) in requests.into_iter().zip(read).filter(|((_, page), _)| page.is_old) {
                self.shared.exchange.post_sink_message(*cpu, SinkMessage::Rows { group: page.group, rows });
            }
            self.shared.exchange.wake_cpus();
        }
    }

    fn read_bundle(
        &mut self,
        database: &mut dyn Database,
        key: &str,
        pages: &[&Page],
    ) -> Result<Vec<Result<Vec<Row>, LoadHalt>>, LoadHalt> {
        let mut ages = Vec::new();
        for page in pages.iter().filter(|page| page.after.is_none()) {
            let age = if page.is_old { database.age(page.group, page.slots) } else { Ok(Some(Age::default())) };
            ages.extend(self.checked(age)?.map(|age| (*page, age)));
        }
        let bundle = self.update(key, &ages, |copies, page, age| copies.add(page.node, *age))?;
        let (mut read, mut loaded) = (Vec::new(), Vec::new());
        for page in pages {
            let copies = bundle.get(&page.group.0).filter(|_| page.after.is_none());
            read.push(match copies.map_or(Verdict::Load, |copies| copies.judge(page.node, &page.members)) {
                Verdict::Load if page.is_old => {
                    let rows = self.checked(database.read(page.slots, page.after.as_ref()))?;
                    if rows.is_empty() && self.checked(database.age(page.group, page.slots))?.is_some() {
                        loaded.push((*page, ()));
                    }
                    if rows.is_empty() && self.checked(database.is_partial(page))? {
                        tracing::warn!(group = page.group.0, "loaded an unfinished copy; keys may be missing");
                        self.sink_queue().record_partial();
                    }
                    if rows.is_empty()
                        && let (count @ 1.., keys) = self.checked(database.stale_keys(page.slots))?
                    {
                        tracing::warn!(count, ?keys, "these keys were set aside, so their latest writes are lost");
                        self.sink_queue().record_stale(count);
                    }
                    Ok(rows)
                }
                Verdict::Load | Verdict::Replace => Ok(Vec::new()),
                Verdict::Wait(why) => Err(LoadHalt::Retry(why)),
                Verdict::TooLate => Err(LoadHalt::Failed(String::from(
                    "this node's file is newer than the one that was already loaded; save a copy of it, then discard \
                     its rows with SINK OVERWRITE on this node",
                ))),
            });
        }
        self.update(key, &loaded, |copies, page, ()| copies.note_loaded(page.node))?;
        Ok(read)
    }

    fn checked<T>(&mut self, result: Result<T, String>) -> Result<T, LoadHalt> {
        result.map_err(|why| {
            if self.is_open {
                self.record_failure(why.clone());
            }
            LoadHalt::Retry(why)
        })
    }

    /// Applies `change` to the group of each page with one compare-and-set. Returns the bundle, or an empty one if
    /// there are no pages.
    fn update<T>(
        &self,
        key: &str,
        pages: &[(&Page, T)],
        change: impl Fn(&mut Copies, &Page, &T),
    ) -> Result<Bundle, LoadHalt> {
        if pages.is_empty() {
            return Ok(Bundle::new());
        }
        let stored = core_keys::update(self.shared, key, &|stored| {
            let mut bundle = match stored.map(|value| (value, parse_bundle(key, value))) {
                // It is left as it is, and fails the load below.
                Some((value, Err(_))) => return Ok(value.to_vec()),
                Some((_, Ok(bundle))) => bundle,
                None => Bundle::new(),
            };
            for (page, argument) in pages {
                let copies = bundle.entry(page.group.0).or_default();
                copies.begin(page.loss_gen);
                change(copies, page, argument);
            }
            Ok(crate::json::to_vec(&bundle))
        });
        parse_bundle(key, &stored.map_err(LoadHalt::Retry)?).map_err(LoadHalt::Failed)
    }
}

fn parse_bundle(key: &str, value: &[u8]) -> Result<Bundle, String> {
    serde_json::from_slice(value).map_err(|_| core_keys::unreadable(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_bundle_is_an_error_and_not_an_empty_one() {
        assert_eq!(parse_bundle("k", b"{}"), Ok(Bundle::new()));
        for value in ["", "garbage", r#"{"0":7}"#] {
            assert!(parse_bundle("k", value.as_bytes()).unwrap_err().contains("unreadable"), "{value}");
        }
    }
}
