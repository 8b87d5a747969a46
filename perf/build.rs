//! Records how the harness was built, for the fingerprint printed with each result.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let profile = std::env::var("PROFILE").unwrap_or_default();
    let level = std::env::var("OPT_LEVEL").unwrap_or_default();
    let flags = std::env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default().replace('\u{1f}', " ");
    println!("cargo:rustc-env=QUORATE_PERF_BUILD={}", format!("{profile} opt-level={level} {flags}").trim_end());
}
