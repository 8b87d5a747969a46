//! The limits of this process's control group, as a container or a systemd unit sets them, and the memory of its host.

use std::path::Path;

use super::Settings;
use super::units::format_size;

/// Returns the lower of the cgroup's limit and the host's memory, or `u64::MAX` if neither is known.
#[must_use]
pub fn memory_limit_bytes() -> u64 {
    read_memory_limit(|path| std::fs::read_to_string(path).ok()).unwrap_or(u64::MAX)
}

fn read_memory_limit(read_file: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let host_bytes = read_file(Path::new("/proc/meminfo")).and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        total.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    });
    host_bytes.into_iter().chain(Limits::read(read_file).memory_bytes).min()
}

/// Warns of each limit that the settings exceed.
pub fn warn_of_limits(settings: &Settings) {
    let (limits, node) = (Limits::read(|path| std::fs::read_to_string(path).ok()), settings.node());
    if let Some(limit) = limits.memory_bytes.filter(|limit| node.memory_bytes_max + node.log_bytes > *limit) {
        let [data, log, limit] = [node.memory_bytes_max, node.log_bytes, limit].map(format_size);
        tracing::warn!(
            "node.memory_max ({data}) and node.log_memory ({log}) exceed the cgroup's memory limit ({limit}), so the \
             kernel may throttle or kill this node before it refuses writes; lower them or raise the limit"
        );
    }
    let cpus = node.cpus.count();
    if let Some(limit) = limits.millicpus.filter(|limit| u64::from(cpus) * 1000 > *limit) {
        tracing::warn!(
            "node.cpus ({cpus}) exceeds the cgroup's CPU limit ({}), so the kernel may throttle this node and cause \
             failovers; lower it or raise the limit",
            limit as f64 / 1e3
        );
    }
}

/// The lowest limits of this process's cgroup and its ancestors.
#[derive(Debug, PartialEq, Eq)]
struct Limits {
    memory_bytes: Option<u64>,
    millicpus: Option<u64>,
}

impl Limits {
    /// Reads cgroup v2 and v1. "No limit" is `max` or `-1`, and neither parses.
    fn read(read_file: impl Fn(&Path) -> Option<String>) -> Self {
        let (mut memory, mut cpus) = (Vec::new(), Vec::new());
        let memberships = read_file(Path::new("/proc/self/cgroup")).unwrap_or_default();
        for (controllers, path) in memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/")) {
            // A container may see its own group at the root, under the path that it has on the host.
            for group in Path::new(path).ancestors() {
                let read = |name| read_file(&Path::new("/sys/fs/cgroup").join(controllers).join(group).join(name));
                let number = |name, index| read(name)?.split_whitespace().nth(index)?.parse::<u64>().ok();
                memory.extend(number("memory.max", 0).or_else(|| number("memory.limit_in_bytes", 0)));
                // Beyond this one the kernel throttles the process, so that other nodes take it for failed.
                memory.extend(number("memory.high", 0));
                let quota = number("cpu.max", 0).or_else(|| number("cpu.cfs_quota_us", 0));
                let period = number("cpu.max", 1).or_else(|| number("cpu.cfs_period_us", 0));
                cpus.extend(
                    quota.zip(period).and_then(|(quota, period)| quota.saturating_mul(1000).checked_div(period)),
                );
                let cpuset = read("cpuset.cpus.effective").or_else(|| read("cpuset.effective_cpus"));
                cpus.extend(cpuset.and_then(|list| count_cpus(&list)).map(|count| count * 1000));
            }
        }
        Self { memory_bytes: memory.into_iter().min(), millicpus: cpus.into_iter().min() }
    }
}

/// Counts a list such as `0-3,8`.
fn count_cpus(list: &str) -> Option<u64> {
    let count = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(last.parse::<u64>().ok()?.checked_sub(first.parse().ok()?)? + 1)
    };
    list.trim().split(',').map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(memberships: &str, files: &[(&str, &str)]) -> (Option<u64>, Option<u64>) {
        let limits = Limits::read(|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => files.iter().find(|(name, _)| path == Path::new(name)).map(|(_, text)| format!("{text}\n")),
            Err(_) => Some(memberships.to_owned()),
        });
        (limits.memory_bytes, limits.millicpus)
    }

    #[test]
    fn the_memory_of_the_host_counts_unless_the_cgroup_has_less() {
        for (max, expected) in [("max", 2048), ("9000", 2048), ("1000", 1000)] {
            let limit = read_memory_limit(|path| match path.to_str()? {
                "/proc/meminfo" => Some("MemTotal:        2 kB\nMemFree:         1 kB\n".to_owned()),
                "/proc/self/cgroup" => Some("0::/\n".to_owned()),
                _ => path.ends_with("memory.max").then(|| max.to_owned()),
            });
            assert_eq!(limit, Some(expected));
        }
    }

    #[test]
    fn the_throttling_limit_counts_if_it_is_lower() {
        for (high, max, expected) in [("400", "max", 400), ("400", "900", 400), ("max", "900", 900)] {
            assert_eq!(limits("0::/a/b\n", &[("a/memory.high", high), ("a/b/memory.max", max)]).0, Some(expected));
        }
    }

    #[test]
    fn the_lowest_limit_of_any_ancestor_counts() {
        let v2 = [("a/b/memory.max", "900"), ("a/memory.max", "500"), ("a/b/cpu.max", "150000 100000")];
        assert_eq!(limits("0::/a/b\n", &v2), (Some(500), Some(1500)));
        assert_eq!(limits("0::/\n", &[("memory.max", "max"), ("cpu.max", "max 100000")]), (None, None));
        assert_eq!(limits("0::/\n", &[("cpuset.cpus.effective", "0-3,8")]), (None, Some(5000)));
        let v1 = [
            ("memory/memory.limit_in_bytes", "700"),
            ("cpu,cpuacct/cpu.cfs_quota_us", "50000"),
            ("cpu,cpuacct/cpu.cfs_period_us", "100000"),
        ];
        assert_eq!(limits("4:memory:/docker/1\n2:cpu,cpuacct:/docker/1\n", &v1), (Some(700), Some(500)));
    }
}
