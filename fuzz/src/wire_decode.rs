//! Any bytes as frames of the native protocol.
//!
//! The first byte chooses the stage of the connection. Unless its highest bit is set, checksums are repaired first, so
//! that the bodies are reached. The second byte is the size of the pieces. Checked for the remaining stream:
//! 1. The frames found, and whether the stream is refused, do not depend on how it was cut into pieces.
//! 2. Each frame is canonical: encoding it gives the bytes that it was read from.
//! 3. Decoding single frames agrees with reading the stream.
//! 4. Fragments give runs of their announced length. Every chunk counts as one, since few inputs would find their stream.

use quorate::wire::fragments::{Part, Reassembly};
use quorate::wire::{
    Body, BodyLimits, DecodeError, Frame, FrameReader, HEADER_BYTES, MAGIC, Stage, WIRE_VERSION, decode,
};
use quorate_engine::message::{Chunk, Message, StreamId};

/// Runs all checks.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let [choice, piece, stream @ ..] = data else { return };
    let mut stream = stream[..stream.len().min(STREAM_BYTES_MAX)].to_vec();
    let stage = STAGES[usize::from(*choice & 0x7F) % STAGES.len()];
    if choice & 0x80 == 0 {
        repair(&mut stream);
    }
    let whole = run(&stream, stage, stream.len().max(1));
    assert_eq!(whole, run(&stream, stage, usize::from(*piece) + 1), "cut into pieces of {}", usize::from(*piece) + 1);
    assert_eq!(whole, run(&stream, stage, 1), "cut into single bytes");

    let (mut rest, mut runs) = (&stream[..], Reassembly::default());
    for frame in &whole.frames {
        let (decoded, taken) = decode(rest, stage, &LIMITS).expect("the reader took it");
        let mut again = Vec::new();
        decoded.encode(&mut again);
        assert_eq!(again, rest[..taken], "a frame has two encodings");
        assert_eq!(&again, frame);
        reassemble(&mut runs, &decoded);
        rest = &rest[taken..];
    }
    match decode(rest, stage, &LIMITS) {
        Ok(_) => panic!("the reader left a whole frame behind"),
        Err(DecodeError::Truncated { .. }) => assert!(!whole.is_refused, "a truncated frame was refused"),
        Err(_) => assert!(whole.is_refused, "not refused by the reader"),
    }
}

fn reassemble(runs: &mut Reassembly, frame: &Frame<'_>) {
    if let Body::Message(Message::Chunk(chunk)) = frame.body
        && let message = Message::Chunk(Chunk { stream: StreamId(u64::MAX), ..chunk })
        && let Some(Part::Fragment(fragment)) = Part::of(frame.about.group, &message)
        && let Ok(Some(run)) = runs.add(&fragment, &LIMITS)
    {
        assert_eq!(run.len() as u64, fragment.run_bytes);
        assert!(run.ends_with(fragment.bytes) && run.len() <= HEADER_BYTES + LIMIT_BYTES as usize);
    }
}

/// The result of reading a stream.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    /// The frames, re-encoded.
    frames: Vec<Vec<u8>>,
    is_refused: bool,
}

fn run(stream: &[u8], stage: Stage, piece: usize) -> Outcome {
    let mut reader = FrameReader::new(stage, LIMITS);
    let mut outcome = Outcome { frames: Vec::new(), is_refused: false };
    for piece in stream.chunks(piece) {
        let mut frames = reader.frames(piece);
        while let Some(frame) = frames.next() {
            match frame {
                Ok(frame) => {
                    let mut bytes = Vec::new();
                    frame.encode(&mut bytes);
                    outcome.frames.push(bytes);
                }
                Err(_) => outcome.is_refused = true,
            }
        }
        drop(frames);
        assert!(reader.remainder_bytes() <= HEADER_BYTES + LIMIT_BYTES as usize, "the remainder is bounded");
    }
    outcome
}

/// Repairs the magic, version and checksums of all complete frames.
fn repair(mut rest: &mut [u8]) {
    while rest.len() >= HEADER_BYTES {
        rest[..4].copy_from_slice(&MAGIC.to_le_bytes());
        rest[8..10].copy_from_slice(&WIRE_VERSION.to_le_bytes());
        let end = HEADER_BYTES.saturating_add(number(rest, LENGTH_AT));
        if end > rest.len() {
            return;
        }
        let (frame, after) = rest.split_at_mut(end);
        let is_append = frame[KIND_AT..KIND_AT + 2] == APPEND;
        let entries = if is_append { end.min(HEADER_BYTES + APPEND_HEAD_BYTES) } else { end };
        let crc = crc32c::crc32c(&frame[COVERED_AT..entries]);
        frame[CRC_AT..COVERED_AT].copy_from_slice(&crc.to_le_bytes());
        repair_entries(&mut frame[entries..]);
        rest = after;
    }
}

fn repair_entries(mut rest: &mut [u8]) {
    while rest.len() >= ENTRY_HEADER_BYTES {
        let body_end = ENTRY_HEADER_BYTES.saturating_add(number(rest, 4));
        let end = body_end.next_multiple_of(ENTRY_ALIGN);
        if end > rest.len() {
            return;
        }
        let crc = crc32c::crc32c(&rest[4..body_end]);
        rest[..4].copy_from_slice(&crc.to_le_bytes());
        rest = &mut rest[end..];
    }
}

fn number(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]) as usize
}

const STAGES: [Stage; 6] = [Stage::Greeting, Stage::Answering, Stage::Client, Stage::Server, Stage::Peer, Stage::Core];
const STREAM_BYTES_MAX: usize = 64 << 10;
const LIMIT_BYTES: u32 = 16 << 10;
const LIMITS: BodyLimits =
    BodyLimits { request_bytes_max: LIMIT_BYTES, reply_bytes_max: LIMIT_BYTES, peer_bytes_max: LIMIT_BYTES };

/// The layout is repeated here, so that a change on either side is noticed.
const APPEND: [u8; 2] = [16, 0];
const APPEND_HEAD_BYTES: usize = 40;
const CRC_AT: usize = 4;
const COVERED_AT: usize = 8;
const KIND_AT: usize = 10;
const LENGTH_AT: usize = 12;
const ENTRY_HEADER_BYTES: usize = 40;
const ENTRY_ALIGN: usize = 16;
