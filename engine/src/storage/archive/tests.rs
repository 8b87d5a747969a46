use fastrand::Rng;

use super::*;
use crate::testing::disk::MemoryDisk;

const SEGMENT_BYTES: u64 = 3 * BLOCK_BYTES as u64;

fn push(archiver: &mut Archiver, id: u64) -> Result<(), ArchiveError> {
    archiver.push((id, 0), &[(b"n", id.to_string().as_bytes()), (b"", &[7; 300])])
}

fn ids(disk: &mut MemoryDisk) -> Result<Vec<u64>, ArchiveError> {
    let mut ids = Vec::new();
    read(disk, &mut |id, fields| {
        assert_eq!(fields[0].1, id.to_string().as_bytes());
        ids.push(id);
        ControlFlow::Continue(())
    })?;
    Ok(ids)
}

/// Returns an archive of the ids 1 to 80 in four segments.
fn filled() -> MemoryDisk {
    let mut disk = MemoryDisk::default();
    let (mut archiver, mut writer) = Archiver::open(&mut disk, b"s", SEGMENT_BYTES).unwrap();
    for id in 1..=80 {
        push(&mut archiver, id).unwrap();
        if id % 10 == 0 {
            writer.append(&mut disk, archiver.take_batch()).unwrap();
        }
    }
    assert_eq!(disk.files().unwrap(), [0, 1, 2, 3]);
    disk
}

#[test]
fn it_resumes_after_any_crash_without_a_gap_or_a_repeat() {
    for seed in 0..300 {
        let (mut rng, mut disk, mut trimmed) = (Rng::with_seed(seed), MemoryDisk::default(), 1);
        while trimmed < 200 {
            disk.fail_after(rng.u32(..30));
            let ended = Archiver::open(&mut disk, b"s", SEGMENT_BYTES).and_then(|opened| -> Result<(), _> {
                let (mut archiver, mut writer) = opened;
                loop {
                    let first = archiver.position().max(trimmed);
                    (first..first + rng.u64(1..30)).try_for_each(|id| push(&mut archiver, id))?;
                    writer.append(&mut disk, archiver.take_batch())?;
                    trimmed = writer.durable().unwrap();
                    if rng.u8(..8) == 0 {
                        disk.fail_after(rng.u32(..4));
                    }
                    if trimmed >= 200 {
                        return Err(ArchiveError::Write(io::Error::other("the end")));
                    }
                }
            });
            assert!(matches!(ended, Err(ArchiveError::Write(_))), "seed {seed}: {ended:?}");
            if rng.bool() { disk.cut_power(&mut rng) } else { disk.restart() }
        }
        let ids = ids(&mut disk).unwrap();
        assert!(ids.len() >= 200 && ids.into_iter().zip(1..).all(|(id, expected)| id == expected), "seed {seed}");
    }
}

#[test]
fn a_stream_that_does_not_continue_the_archive_is_refused() {
    let mut disk = filled();
    let (mut archiver, _) = Archiver::open(&mut disk, b"s", SEGMENT_BYTES).unwrap();
    assert!(matches!(push(&mut archiver, 82), Err(ArchiveError::Gap { last: 80, next: (82, 0) })));
    assert!(matches!(archiver.push((81, 1), &[]), Err(ArchiveError::Gap { .. })));
    assert!(matches!(archiver.push((80, 0), &[(b"n", b"80")]), Err(ArchiveError::Replaced(80))));
    assert!(matches!(archiver.check_end((3, 0)), Err(ArchiveError::Replaced(80))));
    assert!(matches!(archiver.check_end((90, 0)), Err(ArchiveError::Gap { last: 80, next: (91, 0) })));
    archiver.check_end((80, 0)).unwrap();
    assert_eq!((archiver.position(), archiver.pending_bytes()), (80, 0));
    assert!(
        matches!(Archiver::open(&mut disk, b"t", SEGMENT_BYTES), Err(ArchiveError::OtherStream(key)) if key == b"s")
    );
}

#[test]
fn a_damaged_missing_or_misplaced_segment_is_named_with_its_position() {
    for (segment, offset) in (0..4).flat_map(|segment| [1, 2].map(|block| (segment, block * BLOCK_BYTES))) {
        let mut disk = filled();
        disk.edit(segment, |bytes| bytes[offset + 100] ^= 1);
        let error = ids(&mut disk).unwrap_err().to_string();
        assert!(error.starts_with(&format!("segment {segment} is unusable at byte {offset}")), "{error}");
    }
    for segment in 1..4 {
        let mut disk = filled();
        disk.remove(segment).unwrap();
        assert!(matches!(ids(&mut disk), Err(ArchiveError::Missing(missing)) if missing == segment));
        assert!(
            matches!(Archiver::open(&mut disk, b"s", 0), Err(ArchiveError::Missing(missing)) if missing == segment)
        );
    }
    let (mut disk, mut other) = (filled(), Vec::new());
    disk.edit(2, |bytes| other.clone_from(bytes));
    disk.edit(1, |bytes| *bytes = other);
    assert!(matches!(ids(&mut disk), Err(ArchiveError::Foreign(1))));
}

#[test]
fn a_renamed_segment_behind_the_last_is_foreign_and_a_wrong_first_checksum_is_damage() {
    let (mut disk, mut other) = (filled(), Vec::new());
    disk.edit(2, |bytes| other.clone_from(bytes));
    disk.create(4).unwrap();
    disk.edit(4, |bytes| *bytes = other);
    assert!(matches!(ids(&mut disk), Err(ArchiveError::Foreign(4))));
    assert!(matches!(Archiver::open(&mut disk, b"s", 0), Err(ArchiveError::Foreign(4))));
    disk.edit(1, |bytes| bytes[0] ^= 1);
    assert!(matches!(ids(&mut disk), Err(ArchiveError::Unreadable { segment: 1, offset: 0, .. })));
}

#[test]
fn a_last_segment_that_is_cut_anywhere_is_refused() {
    let mut whole = MemoryDisk::default();
    let (mut archiver, mut writer) = Archiver::open(&mut whole, b"s", u64::MAX).unwrap();
    for id in 1..=200 {
        push(&mut archiver, id).unwrap();
        if id % 100 == 0 {
            writer.append(&mut whole, archiver.take_batch()).unwrap();
        }
    }
    let mut bytes = Vec::new();
    whole.edit(0, |whole| bytes.clone_from(whole));
    for len in (512..bytes.len()).step_by(512) {
        whole.edit(0, |cut| *cut = bytes[..len].to_vec());
        let error = ids(&mut whole).map(|ids| ids.len()).unwrap_err().to_string();
        assert!(error.contains("ends early"), "{len}: {error}");
    }
}

#[test]
fn a_byte_that_is_inserted_into_the_last_segment_is_noticed() {
    for offset in (0..3 * BLOCK_BYTES).step_by(256) {
        let mut disk = filled();
        disk.edit(3, |bytes| bytes.insert(offset, b'\r'));
        assert!(matches!(ids(&mut disk), Err(ArchiveError::Unreadable { segment: 3, .. })), "{offset}");
    }
}

#[test]
fn old_segments_may_be_removed() {
    let mut disk = filled();
    disk.remove(0).unwrap();
    assert_eq!(ids(&mut disk).unwrap(), Vec::from_iter(21..=80));
    assert_eq!(Archiver::open(&mut disk, b"s", SEGMENT_BYTES).unwrap().1.durable(), Some(80));
}
