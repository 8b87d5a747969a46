# Clusters of real processes that need much time, root or an idle machine.

# Failover, restart, a split, large values and scripts with the default failure detection and partitions, alone on the machine.
defaults() { cargo test --workspace --test cluster -- --ignored --test-threads 1 defaults::; }

# Endless scripts and the like against the release build, which has its own panic strategy, with the default timeouts.
bad_input() {
    cargo build --release -p quorate
    QUORATE_DAEMON="$builds/release/quorate" QUORATE_DEFAULT_TIMEOUTS=1 \
        cargo test --workspace --test cluster -- --test-threads 1 bad_input::
}

# The resident size of three release nodes under appends, churn of sizes, trimmed lists and idle connections.
memory() {
    cargo build --release -p quorate
    QUORATE_DAEMON="$builds/release/quorate" \
        cargo test --workspace --test cluster -- --ignored --nocapture --test-threads 1 within_the_formula
}

# Ten minutes of the mixed pipelines on three nodes of the release build, with the default timeouts.
mixed() {
    cargo build --release -p quorate
    QUORATE_DAEMON="$builds/release/quorate" QUORATE_DEFAULT_TIMEOUTS=1 QUORATE_MIXED_SECONDS=600 QUORATE_SEED="${QUORATE_SEED:-$RANDOM}" \
        cargo test --workspace --test cluster -- --nocapture mixed_pipelines::three_nodes
}

# Three nodes of 64 MiB in front of a table of 640 MB, and the archive of the scores demo, with the default timeouts.
cache() {
    [ -n "${QUORATE_DAEMON:-}" ] || cargo build --release -p quorate
    QUORATE_DAEMON="${QUORATE_DAEMON:-$builds/release/quorate}" \
        cargo test --workspace --test cluster -- --ignored --test-threads 1 --nocapture read_through::
}

# Fault injection against real processes in network namespaces. Needs root.
faults() { cargo test --workspace --test cluster --test harness -- --ignored faults:: --skip defaults::; }

# Recovery times between distant nodes against their bounds, with the release build and its default settings. Needs root.
distances() {
    cargo build --release -p quorate
    cargo build --release -p quorate-perf
    local layouts
    for layouts in "--nodes 3,5" "--nodes 3 --rtt 80 --far 3" "--nodes 5 --rtt 80 --far 4,5"; do
        "$builds/release/quorate-perf" network $layouts --quorate "$builds/release/quorate" --keep "$builds/faults-found"
    done
}

# Those that take minutes: a hundred takeovers beside a database, a thousand million reads of a line that is being written.
stories() {
    build_examples
    cargo test --workspace --test cluster -- --ignored --test-threads 2 --skip read_through:: --skip upgrade:: --skip kafka:: --skip libraries:: \
        --skip storms:: --skip large_values:: --skip defaults:: --skip rolling_restart:: --skip applications:: --skip large_database:: --skip lean:: \
        --skip within_the_formula --skip order_book::crashes::
    # QUORATE_ROUNDS sets the number of kills of all nodes.
    cargo test --workspace --test cluster -- --ignored order_book::crashes::
    # These use the default timeouts, so each needs the machine to itself.
    cargo test --workspace --test cluster -- --ignored --test-threads 1 --nocapture storms:: large_values:: rolling_restart::
    cargo test --release -p quorate-engine -p quorate-engine-suite --features embed,testing --test scenarios -- --ignored --skip extended::
}
