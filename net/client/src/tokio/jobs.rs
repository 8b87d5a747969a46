//! The queue from the callers to the client's task.
//!
//! A write joins at once, because waiting for room would lose its place in the order. So the queue has no capacity. Instead, a
//! caller that leaves takes its job back, unless that job is near the front.
//!
//! # Bounds
//! One job per waiting caller, and `kept_len` jobs whose callers have left.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::sync::mpsc;
use tokio::task::coop;

/// Returns the two ends of a queue.
pub(super) fn channel<T>(kept_len: usize) -> (Sender<T>, Receiver<T>) {
    let queue = Arc::new(Mutex::new(Queue { jobs: BTreeMap::new(), count: 0, kept_len: kept_len as u64 }));
    let (notifier, notified) = mpsc::channel(1);
    (Sender { queue: Arc::clone(&queue), notifier }, Receiver { queue, notified })
}

#[derive(Debug)]
struct Queue<T> {
    jobs: BTreeMap<u64, T>,
    /// The number of the last job.
    count: u64,
    kept_len: u64,
}

/// The callers' end.
#[derive(Debug)]
pub(super) struct Sender<T> {
    queue: Arc<Mutex<Queue<T>>>,
    /// Wakes the receiver, and tells each end when the other is gone.
    notifier: mpsc::Sender<()>,
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { queue: Arc::clone(&self.queue), notifier: self.notifier.clone() }
    }
}

impl<T> Sender<T> {
    /// Queues a job. Returns `None` if the receiver is gone.
    pub(super) fn send(&self, job: T) -> Option<Guard<'_, T>> {
        let mut queue = lock(&self.queue);
        // The receiver closes before it empties the queue, so no job is left behind.
        if self.is_closed() {
            return None;
        }
        queue.count += 1;
        let (number, was_empty) = (queue.count, queue.jobs.is_empty());
        queue.jobs.insert(number, job);
        let is_kept = queue.is_near_front(number);
        drop(queue);
        if was_empty {
            // If there is no room, a notification is pending already.
            let _ = self.notifier.try_send(());
        }
        Some(Guard { queue: (!is_kept).then_some(&*self.queue), number })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.notifier.is_closed()
    }
}

/// Takes a job back when it is dropped, if that job is still far from the front.
#[derive(Debug)]
pub(super) struct Guard<'a, T> {
    /// `None` if the job was near the front from the start.
    queue: Option<&'a Mutex<Queue<T>>>,
    number: u64,
}

impl<T> Drop for Guard<'_, T> {
    fn drop(&mut self) {
        let Some(mut queue) = self.queue.map(lock) else { return };
        if !queue.is_near_front(self.number) {
            queue.jobs.remove(&self.number);
        }
    }
}

/// The task's end.
#[derive(Debug)]
pub(super) struct Receiver<T> {
    queue: Arc<Mutex<Queue<T>>>,
    notified: mpsc::Receiver<()>,
}

impl<T> Receiver<T> {
    /// Takes at most `len_max` jobs from the front. It locks once, because callers on other threads contend for the lock.
    pub(super) fn take(&self, len_max: usize) -> impl Iterator<Item = T> + use<T> {
        let mut queue = lock(&self.queue);
        let end = if queue.jobs.len() > len_max { queue.jobs.keys().nth(len_max).copied() } else { None };
        let rest = end.map(|end| queue.jobs.split_off(&end)).unwrap_or_default();
        std::mem::replace(&mut queue.jobs, rest).into_values()
    }

    fn try_recv(&self) -> Option<T> {
        lock(&self.queue).jobs.pop_first().map(|(_, job)| job)
    }

    /// Returns the next job, or `None` once the queue is empty and all senders are gone.
    pub(super) fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<T>> {
        // Each job counts against the task's budget, or a busy queue would keep other tasks from running.
        let budget = ready!(coop::poll_proceed(context));
        loop {
            if let Some(job) = self.try_recv() {
                budget.made_progress();
                return Poll::Ready(Some(job));
            } else if ready!(self.notified.poll_recv(context)).is_none() {
                return Poll::Ready(self.try_recv());
            }
        }
    }

    /// Whether no job will come any more.
    pub(super) fn is_finished(&self) -> bool {
        self.notified.is_closed() && lock(&self.queue).jobs.is_empty()
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.notified.close();
        // Dropping a job wakes its caller, so the lock is released first.
        let jobs = std::mem::take(&mut lock(&self.queue).jobs);
        drop(jobs);
    }
}

impl<T> Queue<T> {
    fn is_near_front(&self, number: u64) -> bool {
        self.jobs.first_key_value().is_none_or(|(first, _)| number < first + self.kept_len)
    }
}

fn lock<T>(queue: &Mutex<Queue<T>>) -> MutexGuard<'_, Queue<T>> {
    queue.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_that_leave_do_not_fill_the_queue() {
        let (sender, receiver) = channel(2);
        (0..100).for_each(|job| drop(sender.send(job)));
        let _waiting = sender.send(100);
        assert_eq!(std::iter::from_fn(|| receiver.try_recv()).collect::<Vec<_>>(), [0, 1, 100]);
    }

    #[test]
    fn jobs_are_taken_in_order_up_to_the_limit() {
        let (sender, receiver) = channel(8);
        (0..5).for_each(|job| drop(sender.send(job)));
        assert_eq!(receiver.take(3).collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(receiver.take(3).collect::<Vec<_>>(), [3, 4]);
        assert_eq!(receiver.take(3).count(), 0);
    }

    #[test]
    fn a_busy_queue_lets_other_tasks_run() {
        let (sender, mut receiver) = channel(1_000);
        (0..1_000).for_each(|job| drop(sender.send(job)));
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            let other = tokio::spawn(async {});
            for job in 0..1_000 {
                assert_eq!(std::future::poll_fn(|context| receiver.poll_recv(context)).await, Some(job));
            }
            assert!(other.is_finished());
        });
    }

    #[test]
    fn no_job_outlives_the_receiver() {
        let ((sender, receiver), job) = (channel(2), Arc::new(()));
        assert!(sender.send(Arc::clone(&job)).is_some());
        drop(receiver);
        assert!(sender.send(Arc::clone(&job)).is_none());
        assert_eq!(Arc::strong_count(&job), 1);
    }
}
