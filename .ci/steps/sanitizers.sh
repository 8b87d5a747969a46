# ThreadSanitizer and AddressSanitizer.

# Sanitizers are there in nightly compilers only; the thread sanitizer needs the standard library built with it.
nightly() {
    rustup run nightly rustc -V || rustup toolchain install nightly --profile minimal
    rustup component add --toolchain nightly rust-src
}

# Only the tests of these modules start threads.
threads() {
    export RUSTFLAGS="-Zsanitizer=thread -Cunsafe-allow-abi-mismatch=sanitizer" CARGO_TARGET_DIR="$builds/tsan"
    cargo +nightly test -Zbuild-std --target "$host" -p quorate-engine -p quorate-engine-suite --features embed,testing \
        --no-fail-fast --test unit_engine --test scenarios -- embed:: util::sync:: storage::log::
}

# What the kernel writes through io_uring is not seen; what is done with its buffers before and after is.
addresses() {
    # Unoptimised, instrumented code has large stack frames.
    export RUSTFLAGS="-Zsanitizer=address" CARGO_TARGET_DIR="$builds/asan" RUST_MIN_STACK=$((16 << 20))
    local test=(cargo +nightly test --target "$host" --no-fail-fast) only_quorate status=0
    # As in `second_tier`, these selections resolve the same features, so each library is built once.
    "${test[@]}" --workspace --test 'unit_*' -- --include-ignored --skip a_planted_bug || status=1
    "${test[@]}" --workspace --exclude quorate-engine-suite --test scenarios --test api -- embed:: log:: transport_conformance:: || status=1
    # The command line leaks the names in `--columns` on purpose.
    only_quorate="$(script only-quorate '[ "$CARGO_PKG_NAME" != quorate ] || ASAN_OPTIONS=detect_leaks=0 exec "$@"')"
    "${test[@]}" -p quorate-perf -p quorate -p quorate-net-suite --lib --config "target.$host.runner=['$only_quorate']" || status=1
    return $status
}
