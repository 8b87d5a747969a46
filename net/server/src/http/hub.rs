//! Reads the feed once for all readers, and runs a few more reads for those that are catching up.
//!
//! The shared read runs only while there are readers, and asks for the longest prefix that theirs have in common. A reader
//! outside that prefix restarts it from the same cursor, so every page after a subscription is complete for it.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_engine::feed::{Batch, Cursor, Options, Start};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::history::{Event, History, Mark};
use super::ids::{Ids, Name};
use crate::context::Shared;
use crate::context::exchange::FeedRequest;

/// How long reads may fail before readers are sent away, so that they try another node. Failovers take less.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(5);
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Readers are woken at least this often, to check their rights and send keep-alives.
const TICK: Duration = Duration::from_secs(1);
const BLOCK: Duration = Duration::from_secs(1);
/// The most that the feed returns at once.
const SHARED_COUNT: usize = 4096;
const CATCH_UP_COUNT: usize = 128;
const CATCH_UP_COUNT_MAX: usize = 4096;
/// After a page of more bytes, a reader asks for only [`CATCH_UP_COUNT`] events. A page that was capped has more.
const LARGE_PAGE_BYTES: usize = 1 << 20;
const CATCH_UP_READS_MAX: usize = 4;
/// For the pages that catching-up readers have yet to take.
const CATCH_UP_BYTES_MAX: usize = 32 << 20;

pub(super) struct Hub {
    pub(super) shared: Arc<Shared>,
    request_timeout: Duration,
    history: RefCell<History>,
    /// They outlast the readers, which come back with them.
    ids: RefCell<Ids>,
    /// The readers' prefixes, with their counts.
    prefixes: RefCell<BTreeMap<Rc<[u8]>, usize>>,
    /// Tells the shared read that `prefixes` has changed.
    prefixes_changed: Notify,
    woken: Notify,
    failing_since: Cell<Option<Instant>>,
    catch_up_reads: Semaphore,
    catch_up_bytes: Semaphore,
    catch_up_bytes_max: usize,
}

/// Keeps the shared read running for a prefix.
pub(super) struct Subscription<'a> {
    hub: &'a Hub,
    pub(super) prefix: Rc<[u8]>,
    /// The history is complete for the prefix from this index on.
    pub(super) since: u64,
}

/// A batch of the feed, encoded for readers.
pub(super) struct Page {
    pub(super) events: Vec<Event>,
    pub(super) next: Mark,
    pub(super) has_more: bool,
}

/// Chooses the number of events for a reader that is catching up.
#[derive(Default)]
pub(super) struct PageSize {
    has_large_events: bool,
    /// Twice the events of the last page, if that was small. A reader must take more at a time than is written meanwhile.
    doubled_count: usize,
}

impl Hub {
    /// Its buffers take their usual memory divided by `divisor`.
    pub(super) fn new(shared: Arc<Shared>, request_timeout: Duration, divisor: usize) -> Self {
        let catch_up_bytes_max = CATCH_UP_BYTES_MAX / divisor;
        Self {
            shared,
            request_timeout,
            history: RefCell::new(History::new(divisor)),
            ids: RefCell::new(Ids::new(divisor)),
            prefixes: RefCell::default(),
            prefixes_changed: Notify::new(),
            woken: Notify::new(),
            failing_since: Cell::new(None),
            catch_up_reads: Semaphore::new(CATCH_UP_READS_MAX),
            catch_up_bytes: Semaphore::new(catch_up_bytes_max),
            catch_up_bytes_max,
        }
    }

    pub(super) async fn run(&self) {
        loop {
            self.until(|| self.reader_count() > 0).await;
            tokio::select! {
                biased;
                () = self.until(|| self.reader_count() == 0) => {}
                () = self.follow() => {}
                () = self.tick() => {}
            }
            self.history.borrow_mut().clear();
            self.failing_since.set(None);
        }
    }

    pub(super) fn subscribe(&self, prefix: Rc<[u8]>) -> Subscription<'_> {
        *self.prefixes.borrow_mut().entry(Rc::clone(&prefix)).or_default() += 1;
        self.shared.http.readers.fetch_add(1, Ordering::Relaxed);
        self.prefixes_changed.notify_waiters();
        Subscription { hub: self, prefix, since: self.history().end() }
    }

    /// Reads one page for a single reader. Readers take turns.
    pub(super) async fn catch_up(&self, start: &Start, prefix: &[u8], size: &mut PageSize) -> Result<Page, String> {
        let _turn = self.catch_up_reads.acquire().await;
        self.shared.http.catch_up_reads.fetch_add(1, Ordering::Relaxed);
        let count = size.count(start);
        // One large event from each of thousands of groups could take the whole of `CATCH_UP_BYTES_MAX`.
        let is_capped = count > CATCH_UP_COUNT;
        let options = Options { prefix: prefix.to_vec(), count, is_capped, ..Options::default() };
        let page = self.read(start.clone(), options).await?;
        let page_bytes = page.events.iter().map(|event| event.line.len()).sum();
        size.record(page_bytes);
        // Readers that stall with larger pages must leave memory for the others.
        let has_room = self.catch_up_bytes.available_permits() > self.catch_up_bytes_max / 2;
        size.grow_from(if has_room && page_bytes <= LARGE_PAGE_BYTES / 2 { page.events.len() } else { 0 });
        Ok(page)
    }

    /// Accounts for memory that a catching-up reader holds; `None` if all such readers together hold too much.
    pub(super) fn try_reserve(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        // A page that only a smaller budget would refuse takes all of it, or its reader could never catch up.
        let bytes = if bytes <= CATCH_UP_BYTES_MAX { bytes.min(self.catch_up_bytes_max) } else { bytes };
        self.catch_up_bytes.try_acquire_many(u32::try_from(bytes).ok()?).ok()
    }

    /// Completes at the next page or tick.
    pub(super) fn woken(&self) -> Notified<'_> {
        self.woken.notified()
    }

    pub(super) fn history(&self) -> Ref<'_, History> {
        self.history.borrow()
    }

    /// Returns the cursor that has this name, if it is known here.
    pub(super) fn cursor_named(&self, name: Name) -> Option<Cursor> {
        self.ids.borrow().resolve(name)
    }

    /// Whether the history ends at the present, as far as the last read has shown.
    pub(super) fn is_current(&self) -> bool {
        self.failing_since.get().is_none() && self.history().last_mark().is_some()
    }

    pub(super) fn reader_count(&self) -> usize {
        self.shared.http.readers.load(Ordering::Relaxed)
    }

    pub(super) fn is_down(&self) -> bool {
        self.failing_since.get().is_some_and(|since| since.elapsed() >= OUTAGE_MAX)
    }

    async fn follow(&self) {
        let mut has_warned = false;
        loop {
            let prefix = self.common_prefix();
            let start = self.history().last_mark().map_or(Start::Now, |mark| Start::At(mark.cursor.clone()));
            let is_blocking = matches!(start, Start::At(_));
            let options = Options { prefix: prefix.clone(), count: SHARED_COUNT, is_blocking, ..Options::default() };
            self.shared.http.shared_reads.fetch_add(1, Ordering::Relaxed);
            let began = Instant::now();
            let page = tokio::select! {
                // First, so that no page is appended that is too narrow for a new reader.
                biased;
                () = self.until(|| !self.common_prefix().starts_with(&prefix)) => continue,
                page = self.read(start, options) => page,
            };
            match page {
                Ok(Page { events, next, .. }) => {
                    self.history.borrow_mut().append(events, next);
                    self.woken.notify_waiters();
                    self.failing_since.set(None);
                    has_warned = false;
                    // The readers go first: in a burst they would otherwise fall out of the history.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    self.failing_since.set(self.failing_since.get().or(Some(began)));
                    if self.is_down() && !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(%error, "the feed cannot be read, so HTTP readers are disconnected");
                    }
                    sleep(RETRY_AFTER).await;
                }
            }
        }
    }

    /// Has a CPU read the feed.
    async fn read(&self, start: Start, options: Options) -> Result<Page, String> {
        let ((reply, batch), block) = (oneshot::channel(), if options.is_blocking { BLOCK } else { Duration::ZERO });
        self.shared.exchange.request_feed(FeedRequest { start, options, block, reply });
        let batch = timeout(2 * self.request_timeout + BLOCK + TICK, batch).await.ok().and_then(Result::ok);
        let Batch { next: cursor, events, has_more } = batch.ok_or("the data thread did not reply in time")??;
        let id = self.ids.borrow_mut().issue(&cursor, &cursor.to_string());
        Ok(Page { events: events.iter().map(Event::new).collect(), next: Mark { cursor, id }, has_more })
    }

    async fn tick(&self) {
        loop {
            sleep(TICK).await;
            self.woken.notify_waiters();
        }
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.prefixes_changed.notified().await;
        }
    }

    /// In sorted order, the first and the last prefix differ earliest.
    fn common_prefix(&self) -> Vec<u8> {
        let prefixes = self.prefixes.borrow();
        let Some((first, last)) = prefixes.keys().next().zip(prefixes.keys().next_back()) else { return Vec::new() };
        first.iter().zip(last.iter()).take_while(|(one, other)| one == other).map(|(byte, _)| *byte).collect()
    }
}

impl PageSize {
    /// Every read visits all groups, so it asks for at least about one event for each.
    fn count(&self, start: &Start) -> usize {
        let count_max = if self.has_large_events { CATCH_UP_COUNT } else { CATCH_UP_COUNT_MAX };
        let groups = if let Start::At(cursor) = start { cursor.group_count() } else { 0 };
        groups.max(self.doubled_count).clamp(CATCH_UP_COUNT, count_max)
    }

    fn grow_from(&mut self, event_count: usize) {
        self.doubled_count = 2 * event_count;
    }

    /// Enlarges no page after a large one: most of what the groups send for it would be dropped.
    fn record(&mut self, page_bytes: usize) {
        self.has_large_events |= page_bytes > LARGE_PAGE_BYTES;
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut prefixes = self.hub.prefixes.borrow_mut();
        match prefixes.get_mut(&self.prefix) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = prefixes.remove(&self.prefix),
        }
        self.hub.shared.http.readers.fetch_sub(1, Ordering::Relaxed);
        self.hub.prefixes_changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use quorate_engine::changes::ChangeId;
    use quorate_engine::ids::GroupId;

    use super::*;

    #[test]
    fn a_long_backlog_takes_few_pages() {
        let (mut size, mut counts) = (PageSize::default(), Vec::new());
        for _ in 0..7 {
            let count = size.count(&Start::Oldest);
            size.grow_from(count);
            counts.push(count);
        }
        assert_eq!(counts, [128, 256, 512, 1024, 2048, 4096, 4096]);
    }

    #[test]
    fn pages_grow_with_the_cursor_until_one_is_too_large() {
        let positions = (0..5000).map(|group| (GroupId(group), ChangeId::START));
        let (mut size, cursor) = (PageSize::default(), Start::At(Cursor::from_positions(positions)));
        assert_eq!((size.count(&Start::Snapshot), size.count(&cursor)), (128, 4096));
        size.record(LARGE_PAGE_BYTES);
        assert_eq!(size.count(&cursor), 4096);
        size.record(LARGE_PAGE_BYTES + 1);
        size.record(0);
        assert_eq!(size.count(&cursor), 128);
    }
}
