//! Writes large batches with direct I/O. The page cache would allocate and copy each of their pages just before the sync.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;

use quorate_engine::wal::BLOCK_BYTES;

/// Smaller batches stay in the page cache, from which a restart reads them faster.
const BYTES_MIN: usize = 1 << 20;

/// Writes whole blocks. It uses the page cache if they are few or not aligned in memory, or if the file system has no direct I/O.
pub(super) fn write_blocks(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    if bytes.len() < BYTES_MIN || !bytes.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
        return file.write_all_at(bytes, offset);
    }
    // The first block is dirty with the marker of the previous batch, so a direct write would wait for its writeback.
    let (first, rest) = bytes.split_at(BLOCK_BYTES);
    file.write_all_at(first, offset)?;
    let offset = offset + BLOCK_BYTES as u64;
    match try_write_direct(file, rest, offset) {
        // The device needs a larger alignment. No write has failed, so this is no retry.
        Some(Err(error)) if error.kind() == ErrorKind::InvalidInput => file.write_all_at(rest, offset),
        Some(written) => written,
        None => file.write_all_at(rest, offset),
    }
}

/// Returns `None` if the file system has no direct I/O.
#[cfg(target_os = "linux")]
fn try_write_direct(file: &File, bytes: &[u8], offset: u64) -> Option<io::Result<()>> {
    use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

    let flags = fcntl_getfl(file).ok()?;
    fcntl_setfl(file, flags | OFlags::DIRECT).ok()?;
    let written = file.write_all_at(bytes, offset);
    Some(written.and(fcntl_setfl(file, flags).map_err(io::Error::from)))
}

#[cfg(not(target_os = "linux"))]
fn try_write_direct(_file: &File, _bytes: &[u8], _offset: u64) -> Option<io::Result<()>> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_batches_replace_cached_blocks_and_small_writes_may_follow() {
        let path = std::env::temp_dir().join(format!("quorate-direct-{}", std::process::id()));
        let buffer: Vec<u8> = (0..251).cycle().take(BYTES_MIN + BLOCK_BYTES).collect();
        let aligned = buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        for start in [aligned, aligned + 1] {
            let batch = &buffer[start..][..BYTES_MIN];
            std::fs::write(&path, vec![255; BLOCK_BYTES + BYTES_MIN]).unwrap();
            let file = File::options().write(true).open(&path).unwrap();
            write_blocks(&file, batch, BLOCK_BYTES as u64).unwrap();
            file.write_all_at(b"end", (BLOCK_BYTES + BYTES_MIN) as u64).unwrap();
            let parts: [&[u8]; 3] = [&[255; BLOCK_BYTES], batch, b"end"];
            let is_whole = std::fs::read(&path).unwrap() == parts.concat();
            assert!(is_whole, "from byte {start} of the buffer");
        }
        std::fs::remove_file(path).unwrap();
    }
}
