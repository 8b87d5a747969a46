//! A blocking channel between two threads, for paths that no request takes.
//!
//! The channels of `std` and `crossbeam` compile all their flavors for each message type, about 6,000 lines of IR.
//!
//! # Bounds
//! Sending never blocks, so the sender must limit what is outstanding.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

pub(crate) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let state = Mutex::new(State { messages: VecDeque::new(), has_sender: true });
    let channel = Arc::new(Channel { state, changed: Condvar::new() });
    (Sender(Arc::clone(&channel)), Receiver(channel))
}

#[derive(Debug)]
struct Channel<T> {
    state: Mutex<State<T>>,
    changed: Condvar,
}

#[derive(Debug)]
struct State<T> {
    messages: VecDeque<T>,
    has_sender: bool,
}

#[derive(Debug)]
pub(crate) struct Sender<T>(Arc<Channel<T>>);

impl<T> Sender<T> {
    /// A message that is never received is dropped with the channel.
    pub(crate) fn send(&self, message: T) {
        self.0.state.lock().messages.push_back(message);
        self.0.changed.notify_all();
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.state.lock().has_sender = false;
        self.0.changed.notify_all();
    }
}

#[derive(Debug)]
pub(crate) struct Receiver<T>(Arc<Channel<T>>);

impl<T> Receiver<T> {
    /// Waits for the next message. Returns `None` once there is none and the sender is dropped.
    pub(crate) fn recv(&self) -> Option<T> {
        let mut state = self.0.state.lock();
        while state.messages.is_empty() && state.has_sender {
            self.0.changed.wait(&mut state);
        }
        state.messages.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use std::{iter, thread};

    use super::*;

    #[test]
    fn messages_outlive_their_sender() {
        let (sender, receiver) = channel();
        (0..3).for_each(|number| sender.send(number));
        drop(sender);
        assert!(iter::from_fn(|| receiver.recv()).eq(0..3));
    }

    #[test]
    fn a_receiver_wakes_for_each_message_and_for_the_end() {
        let ((ask, questions), (answer, answers)) = (channel(), channel());
        let echo = thread::spawn(move || iter::from_fn(|| questions.recv()).for_each(|number| answer.send(number)));
        for number in 0..100 {
            ask.send(number);
            assert_eq!(answers.recv(), Some(number));
        }
        drop(ask);
        assert_eq!(answers.recv(), None);
        echo.join().unwrap();
    }
}
