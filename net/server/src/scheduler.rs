//! Thread affinity: pins data threads, and keeps the node's other threads off their processors.
//!
//! A new thread inherits the affinity of its parent, which may be a pinned thread or one of an embedding program. So a parent
//! [reserves](reserve) the data processors, which leaves its own affinity alone, and the threads that it [spawns](spawn) move.

use std::cell::RefCell;
use std::io;
use std::thread::{Builder, JoinHandle};

use crate::config::{CpuPlan, Settings};

thread_local! {
    /// The processors for the threads that this one spawns. If empty, they inherit its affinity.
    static SPARE: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
}

/// Keeps the threads that the calling one spawns from now on off the processors of `plan`, if it may use others.
pub(crate) fn reserve(plan: &CpuPlan) {
    SPARE.set(spare(plan));
}

/// Moves the calling thread off the processors of pinned data threads, if it may use others.
pub fn avoid_data_processors(settings: &Settings) {
    confine(&spare(&settings.node().cpus));
}

/// Pins the calling thread to one processor, or logs why it cannot.
pub(crate) fn pin(processor: u16) {
    if let Err(error) = set_affinity(&[usize::from(processor)]) {
        tracing::warn!(processor, %error, "cannot pin a thread to this processor; it runs unpinned");
    }
}

/// Keeps the calling thread from interrupting another one when it wakes. Its share of the processor stays.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe wrapper sets the policy")]
pub(crate) fn stop_preempting() {
    let priority: libc::c_int = 0;
    // SAFETY: the kernel only reads its `sched_param`, which is one `int`. Thread 0 is the caller.
    if unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, libc::SCHED_BATCH, &raw const priority) } != 0 {
        tracing::debug!(error = %io::Error::last_os_error(), "cannot give a thread the policy SCHED_BATCH");
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn stop_preempting() {}

/// Starts a thread that serves no data.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let processors = SPARE.with_borrow(Vec::clone);
    Builder::new().name(name.to_owned()).spawn(move || {
        confine(&processors);
        run()
    })
}

fn spare(plan: &CpuPlan) -> Vec<usize> {
    let CpuPlan::Pinned(pinned) = plan else { return Vec::new() };
    let is_spare = |processor: &usize| pinned.iter().all(|it| usize::from(*it) != *processor);
    let mut allowed = affinity();
    if allowed.iter().any(is_spare) {
        allowed.retain(is_spare);
    }
    allowed
}

fn confine(processors: &[usize]) {
    if !processors.is_empty()
        && let Err(error) = set_affinity(processors)
    {
        tracing::warn!(%error, "cannot keep a thread off the processors in node.cpus");
    }
}

/// Returns the processors that the calling thread may use; none if the system does not tell.
#[cfg(target_os = "linux")]
fn affinity() -> Vec<usize> {
    let Ok(set) = nix::sched::sched_getaffinity(nix::unistd::Pid::from_raw(0)) else { return Vec::new() };
    (0..nix::sched::CpuSet::count()).filter(|processor| set.is_set(*processor) == Ok(true)).collect()
}

#[cfg(target_os = "linux")]
fn set_affinity(processors: &[usize]) -> io::Result<()> {
    let mut set = nix::sched::CpuSet::new();
    processors.iter().try_for_each(|processor| set.set(*processor))?;
    Ok(nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &set)?)
}

#[cfg(not(target_os = "linux"))]
fn affinity() -> Vec<usize> {
    Vec::new()
}

#[cfg(not(target_os = "linux"))]
fn set_affinity(_processors: &[usize]) -> io::Result<()> {
    Err(io::Error::other("threads are pinned on Linux only"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn spawned_threads_avoid_pinned_processors_if_there_are_others_and_their_parent_stays() {
        let (all, of_child) = (affinity(), || spawn("child", affinity).unwrap().join().unwrap());
        for count in [1, all.len()] {
            let pinned: Vec<u16> = all[..count].iter().map(|it| u16::try_from(*it).unwrap()).collect();
            let expected = if count < all.len() { &all[count..] } else { &all[..] };
            reserve(&CpuPlan::Pinned(pinned.clone()));
            assert_eq!(of_child(), expected);
            assert_eq!(affinity(), all);
            pin(pinned[0]);
            assert_eq!(of_child(), expected, "the child of a data thread");
            assert_eq!(affinity(), [all[0]]);
            confine(&all);
        }
        reserve(&CpuPlan::Count(1));
        assert_eq!(of_child(), all);
    }
}
