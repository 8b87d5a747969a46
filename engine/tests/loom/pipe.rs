//! The pipe between processes under all interleavings: bytes arrive whole and in order, and neither side sleeps for ever.

use std::sync::Arc;

use loom::sync::atomic::AtomicU64;
use loom::sync::{Condvar, Mutex};
use loom::thread;
use quorate_engine::sync::pipe::{HEADER_WORDS, Reader, Transfer, Writer};

/// A wake-up that is remembered, like a byte on a socket.
#[derive(Default)]
struct Doorbell(Mutex<bool>, Condvar);

impl Doorbell {
    fn ring_if(&self, transfer: Transfer) -> usize {
        if transfer.must_wake {
            *self.0.lock().unwrap() = true;
            self.1.notify_one();
        }
        transfer.len
    }

    fn wait(&self) {
        let mut has_rung = self.0.lock().unwrap();
        while !std::mem::take(&mut *has_rung) {
            has_rung = self.1.wait(has_rung).unwrap();
        }
    }
}

/// A lost wake-up shows as a deadlock, which loom reports.
fn transfer(ring_words: usize, sent: &'static [u8]) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = model.preemption_bound.or(Some(3));
    model.check(move || {
        let memory: Vec<AtomicU64> = (0..HEADER_WORDS + ring_words).map(|_| AtomicU64::new(0)).collect();
        let shared = Arc::new((memory, Doorbell::default(), Doorbell::default()));
        let of_writer = Arc::clone(&shared);
        let writing = thread::spawn(move || {
            let ((memory, of_reader, own), mut writer, mut rest) = (&*of_writer, Writer::default(), sent);
            while !rest.is_empty() {
                rest = &rest[of_reader.ring_if(writer.write(memory, rest).unwrap())..];
                if !rest.is_empty() && writer.prepare_sleep(memory) {
                    own.wait();
                }
            }
        });
        let ((memory, own, of_writer), mut reader, mut received) = (&*shared, Reader::default(), Vec::new());
        while received.len() < sent.len() {
            if reader.prepare_sleep(memory) {
                own.wait();
            }
            reader.cancel_sleep(memory);
            let mut buffer = [0; 32];
            let len = of_writer.ring_if(reader.read(memory, &mut buffer).unwrap());
            received.extend_from_slice(&buffer[..len]);
        }
        assert_eq!(received, sent);
        writing.join().unwrap();
    });
}

#[test]
fn a_full_ring_wakes_its_writer_and_is_overwritten_only_after_the_read() {
    transfer(2, b"eight...and more");
}

#[test]
fn a_record_of_several_words_is_whole_when_it_is_published() {
    transfer(4, b"three words, then one more");
}
