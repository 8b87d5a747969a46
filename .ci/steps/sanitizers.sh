# ThreadSanitizer and AddressSanitizer.

# Sanitizers are there in nightly compilers only; the thread sanitizer needs the standard library built with it.
nightly() {
    rustup run nightly rustc -V || rustup toolchain install nightly --profile minimal
    rustup component add --toolchain nightly rust-src
}

threads() {
    export RUSTFLAGS="-Zsanitizer=thread -Cunsafe-allow-abi-mismatch=sanitizer" CARGO_TARGET_DIR="$builds/tsan"
    cargo +nightly test -Zbuild-std --target "$host" -p quorate-engine --features embed,testing --lib -- --include-ignored
    cargo +nightly test -Zbuild-std --target "$host" -p quorate-engine --features embed,testing --test scenarios embed::
}

# What the kernel writes through io_uring is not seen; what is done with its buffers before and after is.
addresses() {
    export RUSTFLAGS="-Zsanitizer=address" CARGO_TARGET_DIR="$builds/asan"
    cargo +nightly test --target "$host" -p quorate-engine --features embed,testing --lib -- --include-ignored
    cargo +nightly test --target "$host" -p quorate-engine --features embed,testing --test scenarios -- embed:: log::
    cargo +nightly test --target "$host" -p quorate -p quorate-client -p quorate-resp -p quorate-server --lib -- \
        --include-ignored --skip a_planted_bug
    cargo +nightly test --target "$host" -p quorate --test api transport_conformance::
}
