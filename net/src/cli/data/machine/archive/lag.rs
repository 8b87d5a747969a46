//! Measures how far the archiver is behind its stream, and tells when it is losing ground.
//!
//! A backlog that shrinks, as after a restart, is no news. Pages adapt to the writer within two round trips, so a lag that grows
//! for longer means that the archiver lacks processor time, network or disk.

/// The round trips over which lags are compared.
const ROUNDS_COMPARED: usize = 3;

#[derive(Default)]
pub(super) struct Lag {
    /// The stream's newest id at the last page, if it is known.
    newest: Option<u64>,
    is_behind: bool,
    /// An earlier lag since the archiver was last at the end, and the round trips since.
    mark: Option<(u64, usize)>,
    /// The lag of the last warning, until the archiver has caught up.
    reported: Option<u64>,
    notice: Option<String>,
}

impl Lag {
    /// Whether the last page was full.
    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Records a page that has reached the end of the stream. Returns how many entries were written since the page before.
    pub(super) fn record_end(&mut self, position: u64) -> Option<u64> {
        (self.is_behind, self.mark) = (false, None);
        self.notice = self.reported.take().map(|_| "the archiver has caught up".to_owned());
        self.advance(Some(position))
    }

    /// As [`Lag::record_end`], for a full page through `position`.
    pub(super) fn record_behind(&mut self, position: u64, newest: Option<u64>) -> Option<u64> {
        self.is_behind = true;
        if let Some(newest) = newest {
            self.compare(newest.saturating_sub(position));
        }
        self.advance(newest)
    }

    pub(super) fn take_notice(&mut self) -> Option<String> {
        self.notice.take()
    }

    fn advance(&mut self, newest: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut self.newest, newest).zip(newest).map(|(before, now)| now.saturating_sub(before))
    }

    /// Warns when the lag has grown, and again each time that it has doubled.
    fn compare(&mut self, lag: u64) {
        let (earlier, rounds) = self.mark.map_or((lag, 0), |(earlier, rounds)| (earlier, rounds + 1));
        self.mark = Some(if rounds < ROUNDS_COMPARED { (earlier, rounds) } else { (lag, 0) });
        if rounds == ROUNDS_COMPARED && lag > earlier && self.reported.is_none_or(|reported| lag / 2 >= reported) {
            self.reported = Some(lag);
            self.notice = Some(format!(
                "the archiver is falling behind: it lacks {lag} entries, and loses some once they exceed the stream's MAXLEN; \
                 give it more processor time, or a faster disk or network"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lags at which it warns.
    fn warnings(lag: &mut Lag, lags: impl Iterator<Item = u64>) -> Vec<u64> {
        let is_reported = |behind: &u64| {
            lag.record_behind(7, Some(7 + behind));
            lag.take_notice().is_some()
        };
        lags.filter(is_reported).collect()
    }

    #[test]
    fn only_a_growing_lag_is_reported_and_then_each_doubling_and_its_end() {
        let mut lag = Lag::default();
        assert_eq!(warnings(&mut lag, (1..=30).rev()), [0_u64; 0]);
        lag.record_end(7);
        assert_eq!(lag.take_notice(), None);
        assert_eq!(warnings(&mut lag, 1..=30), [4, 10, 22]);
        lag.record_end(7);
        assert_eq!(lag.take_notice().as_deref(), Some("the archiver has caught up"));
    }
}
