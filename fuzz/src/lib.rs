//! What the fuzz targets share; the models themselves live in `quorate_engine::testing`.

pub mod collections;
pub mod engine_input;
pub mod feed_input;
pub mod resp_parse;
pub mod resp_reply;
pub mod ring_ops;
pub mod row_input;
mod script;
pub mod scripts;
pub mod text_input;
pub mod wire_decode;

/// Defines a fuzz target from a function that takes the input.
///
/// An ordinary build compiles all of it. It lacks only libFuzzer's C++ runtime, and has a `main` that replays files instead.
#[macro_export]
macro_rules! target {
    ($run:path) => {
        fn check(input: &[u8]) {
            let _ = $run(input);
        }

        libfuzzer_sys::fuzz_target!(|input: &[u8]| check(input));

        #[cfg(not(fuzzing))]
        fn main() -> std::io::Result<()> {
            if std::env::args_os().len() == 1 {
                eprintln!("name inputs to replay, or fuzz with `cargo fuzz run {}`", env!("CARGO_BIN_NAME"));
            }
            std::env::args_os().skip(1).try_for_each(|path| std::fs::read(path).map(|input| check(&input)))
        }
    };
}

/// Runs `check` on every recorded input of a fuzz target in `regressions`.
///
/// # Panics
/// If there are fewer than `count_min` inputs.
pub fn replay(target: &str, count_min: usize, check: impl Fn(&[u8])) {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions").join(target);
    let inputs = std::fs::read_dir(&folder).expect("the folder of the target's inputs");
    let mut count = 0;
    for input in inputs {
        let path = input.expect("an entry of a folder that can be read").path();
        check(&std::fs::read(path).expect("an input that can be read"));
        count += 1;
    }
    assert!(count >= count_min, "only {count} files in {}", folder.display());
}
