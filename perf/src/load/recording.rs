//! Recorded arrival times, which an open loop replays at any mean rate by scaling every gap alike.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context as _, Result, bail, ensure};

/// At least two arrivals, in order.
#[derive(Clone)]
pub(crate) struct Recording {
    /// The time of each since the first, in mean gaps.
    positions: Rc<[f64]>,
    span_ns: u64,
}

impl Recording {
    /// Reads a CSV file whose first column has times in nanoseconds. The first line may be a header.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let read = || {
            let mut bytes = Vec::new();
            File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
            ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "it has more than {} MiB; use a part", FILE_BYTES_MAX >> 20);
            Self::parse(&String::from_utf8_lossy(&bytes))
        };
        read().with_context(|| format!("cannot replay {}", path.display()))
    }

    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut times: Vec<u64> = Vec::new();
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
            match line.split(',').next().unwrap_or_default().trim().trim_matches('"').parse::<u64>() {
                Ok(time) if times.last() > Some(&time) => {
                    bail!("line {number} is earlier than the one before; sort the file")
                }
                Ok(time) => times.push(time),
                Err(_) if number == 1 => {}
                Err(_) => bail!("line {number} does not begin with a whole number of nanoseconds"),
            }
        }
        let span_ns = times.last().map_or(0, |last| last - times[0]);
        ensure!(span_ns > 0, "it needs at least two different times in its first column");
        let gap_ns = span_ns as f64 / (times.len() - 1) as f64;
        Ok(Self { positions: times.iter().map(|time| (time - times[0]) as f64 / gap_ns).collect(), span_ns })
    }

    pub(crate) fn count(&self) -> u64 {
        self.positions.len() as u64
    }

    /// Returns the time from the first arrival to the last, as recorded.
    pub(crate) fn seconds(&self) -> f64 {
        self.span_ns as f64 / 1e9
    }

    /// Returns the time of an arrival in mean gaps. The recording repeats, one mean gap after its end.
    pub(super) fn position(&self, number: u64) -> f64 {
        let index = number % self.count();
        (number - index) as f64 + self.positions[usize::try_from(index).expect("it is below a length")]
    }
}

const FILE_BYTES_MAX: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_file_is_refused_with_its_cause() {
        for (text, cause) in [
            ("", "two different times"),
            ("time\n5\n5\n", "two different times"),
            ("time\n5\n4\n", "line 3 is earlier"),
            ("1\n\n2.5,x\n", "line 3 does not begin"),
            ("1\n-2\n", "line 2 does not begin"),
        ] {
            let error = Recording::parse(text).err().unwrap().to_string();
            assert!(error.contains(cause), "{text:?}: {error}");
        }
    }
}
