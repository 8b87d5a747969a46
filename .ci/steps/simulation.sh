# Searches for bugs: simulator seeds, models, interleavings and property tests.

# More seeds and longer scenarios than in the two tiers.
seeds() {
    use_idle_time
    # This builds the simulator too.
    cargo test --workspace --no-fail-fast --test scenarios -- --ignored extended::
    "$builds/debug/quorate-sim" --first 15000001 --seeds 13
}

# A strict run must reach every coverage point, finalize an upgrade under faults, and mostly run the daemon's defaults.
long_seeds() {
    cargo build --release -p quorate-engine --features testing --bin quorate-sim
    local sim="$builds/release/quorate-sim" running=()
    for first in 100010000 100020000; do "$sim" --strict --first "$first" --seeds 3000 & running+=($!); done
    # With debug assertions.
    cargo test --workspace --no-run --test planted
    "$builds/debug/quorate-sim" --first 100000100 --seeds 1350 & running+=($!)
    # Some rare faults need long runs of few features.
    "$sim" --with sparse --first 100030000 --seeds 1000 & running+=($!)
    # Ordered connections.
    "$sim" --first 14000000 --seeds 500 & running+=($!)
    "$sim" --strict --fixed-leaders --first 1 --seeds 300 & running+=($!)
    for one in "${running[@]}"; do wait "$one"; done
}

# Bugs that are put in on purpose: the simulator must find them, or a test.
planted() {
    use_idle_time
    cargo test --workspace --test planted -- --ignored --nocapture each_planted_bug every_bug_is_accounted_for
    cargo test --workspace --test unit_server -- --ignored a_planted_bug_is_found | grep -F 'a_planted_bug_is_found ... ok'
}

# The larger sizes that the model explores, and rules of the protocol that are taken away: it must miss each.
model() {
    cargo test --workspace --test model --test convoys -- --test-threads 2 --ignored --nocapture
    # What RUSTFLAGS do, but for our own crates only: all others are compiled already.
    RUSTC_WORKSPACE_WRAPPER="$(script rustc-planted 'exec "$@" --cfg planted')" \
        cargo test --workspace --test model -- --nocapture
}

interleavings() {
    RUSTFLAGS="--cfg loom --cfg planted" CARGO_TARGET_DIR="$builds/loom" \
        cargo test -p quorate-engine --features planted --test loom --release
}

properties() {
    export PROPTEST_CASES="${PROPTEST_CASES:-20000}" PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-$RANDOM}"
    echo "PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
    cargo test --workspace --test 'unit_*' -- --include-ignored --skip a_planted_bug
    cargo test -p quorate-perf -p quorate -p quorate-net-suite --lib
    cargo test --workspace --test scenarios --test resp --test api -- log:: timer_wheel:: plan:: dialects::
}
