//! Random numbers from the operating system.

use std::io;

use ring::rand::{self, SystemRandom};

/// Returns a random 64-bit id.
pub fn random_id() -> io::Result<u64> {
    let bytes = rand::generate(&SystemRandom::new());
    Ok(u64::from_le_bytes(
        bytes.map_err(|_| io::Error::other("the operating system gives no random numbers"))?.expose(),
    ))
}
