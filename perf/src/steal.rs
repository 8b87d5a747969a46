//! Repeats a round during which the hypervisor gave much of this machine's processor time to others.
//!
//! Steal time decides which attempt counts, never its speed, so repeating favours no system. An attempt with failed
//! requests always counts, or a repeat would hide them.

use anyhow::Result;

use crate::machine::CpuTimes;

/// When a round is repeated.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct StealLimit {
    /// Repeat a round in which the hypervisor stole more than this share of the CPU time
    #[arg(long, global = true, env = "QUORATE_PERF_STEAL_MAX", value_name = "PERCENT", default_value_t = 3, value_parser = clap::value_parser!(u8).range(..=100))]
    steal_max: u8,
    /// Repeat such a round at most this often, and keep the attempt with the least steal time
    #[arg(long, global = true, env = "QUORATE_PERF_REPEATS", value_name = "COUNT", default_value_t = REPEATS, value_parser = clap::value_parser!(u8).range(..=10))]
    repeats: u8,
}

impl StealLimit {
    /// Returns the flags that give another command this limit.
    pub(crate) fn flags(self) -> String {
        format!("--steal-max {} --repeats {}", self.steal_max, self.repeats)
    }

    /// Runs `round` until an attempt is within the limit or has failed, or no repeat is left. Reports every repeat.
    pub(crate) fn run<T>(
        self,
        mut read_times: impl FnMut() -> Option<CpuTimes>,
        mut remark: impl FnMut(&str) -> Result<()>,
        has_failed: impl Fn(&T) -> bool,
        mut round: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let (mut best, mut repeats_left) = (None::<(f64, T)>, self.repeats);
        loop {
            let (before, result) = (read_times(), round()?);
            let percent = read_times().zip(before).map_or(0.0, |(after, before)| after.steal_percent_since(before));
            if percent <= f64::from(self.steal_max) || has_failed(&result) {
                return Ok(result);
            }
            let (least, result) = best.filter(|(least, _)| *least <= percent).unwrap_or((percent, result));
            if repeats_left == 0 {
                remark(&format!("steal    {percent:.1} % in this round; keeping an attempt with {least:.1} %"))?;
                return Ok(result);
            }
            remark(&format!("steal    {percent:.1} % in this round; repeating it"))?;
            (best, repeats_left) = (Some((least, result)), repeats_left - 1);
        }
    }
}

/// A debug build gives no usable figures anyway.
const REPEATS: u8 = if cfg!(debug_assertions) { 0 } else { 1 };

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the attempt that counts and the remarks, given the steal time of each attempt in per cent.
    fn run(percents: &[u64]) -> (u32, Vec<String>) {
        run_failing(percents, None)
    }

    fn run_failing(percents: &[u64], failing: Option<u32>) -> (u32, Vec<String>) {
        let stat = |busy: u64, steal: u64| CpuTimes::parse(&format!("cpu {busy} 0 0 0 0 0 0 {steal}"));
        let mut times = percents.iter().flat_map(|&percent| [stat(0, 0), stat(100 - percent, percent)]);
        let (mut attempts, mut remarks) = (1.., Vec::new());
        let remark = |text: &str| {
            remarks.push(text.to_owned());
            Ok(())
        };
        let limit = StealLimit { steal_max: 3, repeats: 2 };
        let has_failed = |attempt: &u32| failing == Some(*attempt);
        let kept = limit.run(|| times.next().flatten(), remark, has_failed, || Ok(attempts.next().unwrap())).unwrap();
        (kept, remarks)
    }

    #[test]
    fn a_round_is_repeated_only_above_the_limit() {
        assert_eq!(run(&[3]), (1, vec![]));
        assert_eq!(run(&[]), (1, vec![]), "the steal time is unknown");
        assert_eq!(run(&[4, 0]), (2, vec!["steal    4.0 % in this round; repeating it".to_owned()]));
    }

    #[test]
    fn an_attempt_with_failed_requests_is_never_dropped() {
        assert_eq!(run_failing(&[20, 0], Some(1)).0, 1);
        assert_eq!(run_failing(&[5, 20, 9], Some(2)).0, 2);
    }

    #[test]
    fn repeats_are_bounded_and_the_least_steal_time_wins() {
        let (kept, remarks) = run(&[20, 5, 9, 0]);
        assert_eq!((kept, remarks.len()), (2, 3));
        assert!(remarks[2].ends_with("keeping an attempt with 5.0 %"), "{remarks:?}");
    }
}
