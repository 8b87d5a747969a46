//! The frames of a real image, whole and with each byte changed behind a correct checksum.

use quorate_engine::testing::image_input::run_bytes;

const FRAMES: &[u8] = include_bytes!("../../regressions/image_read/every-kind-of-state");

#[test]
fn regressions_break_no_invariant() {
    quorate_fuzz::replay("image_read", 1, |data| _ = run_bytes(data));
}

#[test]
fn a_changed_image_is_refused_or_has_the_same_keys() {
    let keys = run_bytes(FRAMES).expect("it is whole");
    for at in 0..FRAMES.len() {
        let mut changed = FRAMES.to_vec();
        changed[at] ^= 1 << (at % 8);
        assert!(run_bytes(&changed).is_none_or(|found| found == keys), "byte {at}");
    }
}
