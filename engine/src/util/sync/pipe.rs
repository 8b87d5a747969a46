//! A byte pipe between two processes, in memory that the other one may overwrite at any time. Not a stable API.
//!
//! ```text
//!  word  0      16     32             48             64
//!        tail   head   reader sleeps  writer sleeps  records: length in bytes | bytes, padded to words | ...
//! ```
//!
//! Each side keeps its own position privately, and only publishes it. Whatever it loads is checked, and bytes are copied out before
//! anyone looks at them, so the other side can corrupt the stream but not this process. A writer that dies in a record has not
//! published it.
//!
//! A side that wants to sleep sets its flag and looks once more. The other side tests the flag after each change of its position,
//! and then wakes it by some other means. The cases are those of [`Sleeper`](super::sleeper::Sleeper).
//!
//! # Bounds
//! The memory has [`HEADER_WORDS`] and a power of two of words for records. Positions count words, and wrap.
//!
//! # Threads
//! One [`Writer`] and one [`Reader`], each of which must always be given the same memory.

use super::{AtomicU64, Ordering, fence};

/// The words before the records. Each of the four in use has a pair of cache lines to itself.
pub const HEADER_WORDS: usize = 64;
/// The longest record, and so the smallest buffer for [`Reader::read`].
pub const RECORD_BYTES_MAX: usize = 16 << 10;

const TAIL: usize = 0;
const HEAD: usize = 16;
const READER_SLEEPS: usize = 32;
const WRITER_SLEEPS: usize = 48;
const WORD_BYTES: usize = size_of::<u64>();

/// The other side has stored a position or a length that cannot be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the shared-memory ring is damaged")]
pub struct Damaged;

/// The result of a read or write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// How many bytes were copied.
    pub len: usize,
    /// Whether the caller must wake the other side.
    pub must_wake: bool,
}

/// The sending side.
#[derive(Debug, Default)]
pub struct Writer {
    tail: usize,
    /// As of the last time that room was short.
    head: usize,
}

impl Writer {
    /// Copies as many bytes as there is room for.
    ///
    /// # Errors
    /// See [`Damaged`].
    pub fn write(&mut self, memory: &[AtomicU64], bytes: &[u8]) -> Result<Transfer, Damaged> {
        let (records, mut rest) = (Records::of(memory), bytes);
        while !rest.is_empty() {
            let wanted = rest.len().min(RECORD_BYTES_MAX);
            if self.room_bytes(records) < wanted {
                // Acquire: the reader has copied what lies before its head. Pairs with: Release in `Reader::read`.
                let head = position(memory[HEAD].load(Ordering::Acquire));
                if self.tail.wrapping_sub(head) > records.0.len() {
                    return Err(Damaged);
                }
                self.head = head;
            }
            let (record, later) = rest.split_at(wanted.min(self.room_bytes(records)));
            if record.is_empty() {
                break;
            }
            self.tail = records.store(self.tail, record);
            rest = later;
        }
        // Release: the records are visible before the tail. Pairs with: Acquire in `Reader::read`.
        Ok(publish(memory, (TAIL, self.tail), READER_SLEEPS, bytes.len() - rest.len()))
    }

    /// Asks to be woken when there is more room than at the last write. Returns `false` if there is already.
    pub fn prepare_sleep(&self, memory: &[AtomicU64]) -> bool {
        announce_sleep(memory, WRITER_SLEEPS, (HEAD, self.head))
    }

    /// Withdraws [`Writer::prepare_sleep`].
    pub fn cancel_sleep(&self, memory: &[AtomicU64]) {
        // Relaxed: publishes nothing, and a wake-up for nothing is harmless.
        memory[WRITER_SLEEPS].store(0, Ordering::Relaxed);
    }

    fn room_bytes(&self, records: Records<'_>) -> usize {
        (records.0.len() - self.tail.wrapping_sub(self.head)).saturating_sub(1) * WORD_BYTES
    }
}

/// The receiving side.
#[derive(Debug, Default)]
pub struct Reader {
    head: usize,
}

impl Reader {
    /// Whether there is nothing to read. Cost: one load.
    #[inline]
    #[must_use]
    pub fn is_empty(&self, memory: &[AtomicU64]) -> bool {
        // Relaxed: only a hint, and `read` loads it again.
        position(memory[TAIL].load(Ordering::Relaxed)) == self.head
    }

    /// Copies as many whole records as fit into `buffer`, which has at least [`RECORD_BYTES_MAX`].
    ///
    /// # Errors
    /// See [`Damaged`].
    pub fn read(&mut self, memory: &[AtomicU64], buffer: &mut [u8]) -> Result<Transfer, Damaged> {
        // Acquire: see `Writer::write`.
        let (records, tail, mut filled) = (Records::of(memory), position(memory[TAIL].load(Ordering::Acquire)), 0);
        while let published @ 1.. = tail.wrapping_sub(self.head) {
            // Relaxed, like all words of records: the positions order them.
            let len = position(records.word(self.head).load(Ordering::Relaxed));
            if published > records.0.len()
                || !(1..=RECORD_BYTES_MAX).contains(&len)
                || len.div_ceil(WORD_BYTES) >= published
            {
                return Err(Damaged);
            }
            let Some(target) = buffer.get_mut(filled..filled + len) else { break };
            self.head = records.load(self.head, target);
            filled += len;
        }
        Ok(publish(memory, (HEAD, self.head), WRITER_SLEEPS, filled))
    }

    /// Asks to be woken when there is something to read. Returns `false` if there is already.
    pub fn prepare_sleep(&self, memory: &[AtomicU64]) -> bool {
        announce_sleep(memory, READER_SLEEPS, (TAIL, self.head))
    }

    /// Withdraws [`Reader::prepare_sleep`].
    pub fn cancel_sleep(&self, memory: &[AtomicU64]) {
        // Relaxed: see `Writer::cancel_sleep`.
        memory[READER_SLEEPS].store(0, Ordering::Relaxed);
    }
}

/// The ring of words after the header.
#[derive(Clone, Copy)]
struct Records<'a>(&'a [AtomicU64]);

impl<'a> Records<'a> {
    fn of(memory: &'a [AtomicU64]) -> Self {
        debug_assert!((memory.len() - HEADER_WORDS).is_power_of_two());
        Self(&memory[HEADER_WORDS..])
    }

    fn word(self, position: usize) -> &'a AtomicU64 {
        &self.0[position & (self.0.len() - 1)]
    }

    /// Stores a record, and returns the position after it.
    fn store(self, mut position: usize, bytes: &[u8]) -> usize {
        let mut push = |word| {
            self.word(position).store(word, Ordering::Relaxed);
            position = position.wrapping_add(1);
        };
        push(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks::<WORD_BYTES>();
        words.iter().for_each(|word| push(u64::from_le_bytes(*word)));
        if !rest.is_empty() {
            push(rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)));
        }
        position
    }

    /// Copies the bytes of a record, and returns the position after it.
    fn load(self, mut position: usize, target: &mut [u8]) -> usize {
        let mut next = || {
            position = position.wrapping_add(1);
            self.word(position).load(Ordering::Relaxed).to_le_bytes()
        };
        let (words, rest) = target.as_chunks_mut::<WORD_BYTES>();
        words.iter_mut().for_each(|word| *word = next());
        if !rest.is_empty() {
            rest.copy_from_slice(&next()[..rest.len()]);
        }
        position.wrapping_add(1)
    }
}

/// Stores a position if `len` bytes have moved it, and takes the other side's request to be woken.
fn publish(memory: &[AtomicU64], (own, position): (usize, usize), other_sleeps: usize, len: usize) -> Transfer {
    if len == 0 {
        return Transfer { len, must_wake: false };
    }
    memory[own].store(position as u64, Ordering::Release);
    // SeqCst: each side stores and then loads another word, and weaker fences let both miss the other's store. Pairs with: the
    // fence in `announce_sleep`, which also orders the relaxed accesses to the flag.
    fence(Ordering::SeqCst);
    let flag = &memory[other_sleeps];
    Transfer { len, must_wake: flag.load(Ordering::Relaxed) != 0 && flag.swap(0, Ordering::Relaxed) != 0 }
}

/// Sets a flag, and returns whether the other side's position is still the known one.
fn announce_sleep(memory: &[AtomicU64], own_sleeps: usize, (other, known): (usize, usize)) -> bool {
    memory[own_sleeps].swap(1, Ordering::Relaxed);
    // SeqCst: see `publish`.
    fence(Ordering::SeqCst);
    position(memory[other].load(Ordering::Relaxed)) == known
}

fn position(word: u64) -> usize {
    usize::try_from(word).expect("usize has 64 bits")
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn memory(words: usize) -> Vec<AtomicU64> {
        (0..HEADER_WORDS + words).map(|_| AtomicU64::new(0)).collect()
    }

    #[test]
    fn bytes_come_out_in_order_at_any_size() {
        let mut rng = fastrand::Rng::with_seed(1);
        for words in [2, 16, 8192] {
            let (memory, mut writer, mut reader) = (memory(words), Writer::default(), Reader::default());
            let sent: Vec<u8> = (0..100_000).map(|_| rng.u8(..)).collect();
            let (mut written, mut received, mut buffer) = (0, Vec::<u8>::new(), vec![0; RECORD_BYTES_MAX]);
            while received.len() < sent.len() {
                let end = sent.len().min(written + (1 << rng.u8(..17)) + rng.usize(..8));
                written += writer.write(&memory, &sent[written..end]).unwrap().len;
                let len = reader.read(&memory, &mut buffer).unwrap().len;
                received.extend(&buffer[..len]);
            }
            assert!(received == sent && reader.is_empty(&memory));
        }
    }

    #[test]
    fn overwritten_memory_gives_an_error_or_other_bytes_but_no_panic() {
        let (mut rng, mut buffer, mut damaged) = (fastrand::Rng::with_seed(2), vec![0; RECORD_BYTES_MAX], [0; 2]);
        for _ in 0..2_000 {
            let (memory, mut writer, mut reader) = (memory(8), Writer::default(), Reader::default());
            for _ in 0..20 {
                let word = [TAIL, HEAD, HEADER_WORDS + rng.usize(..8)][rng.usize(..3)];
                memory[word].store(rng.u64(..) >> rng.u8(..64), Ordering::Relaxed);
                damaged[0] += usize::from(writer.write(&memory, &[7; 20]).is_err());
                damaged[1] += usize::from(reader.read(&memory, &mut buffer).is_err());
            }
        }
        assert!(damaged[0] > 0 && damaged[1] > 0, "{damaged:?}");
    }

    #[test]
    fn a_record_that_was_not_published_is_not_read() {
        let (memory, mut reader) = (memory(8), Reader::default());
        Records::of(&memory).store(0, b"half a message");
        assert_eq!(reader.read(&memory, &mut [0; RECORD_BYTES_MAX]).unwrap().len, 0);
    }
}
