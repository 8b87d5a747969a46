# Our crates as their users see them.

lean_flags="--cfg quorate_no_scripts --cfg quorate_no_postgres"

layers() {
    python3 .ci/layers
    # A service that embeds a node builds no connector and no terminal code.
    local tree
    tree="$(cargo tree -p quorate-server --edges normal --prefix none)"
    if grep -E '^(async-nats|clap|krafka|ratatui|rumqttc) ' <<<"$tree"; then return 1; fi
    tree="$(RUSTFLAGS="$lean_flags" cargo tree -p quorate-server --edges normal,build --prefix none)"
    if grep -E '^[a-z0-9-]*(lua|postgres)' <<<"$tree"; then return 1; fi
    # Cargo passes these features on to a host, where they would change its own formats or logging.
    tree="$(cargo tree -p quorate --edges normal --prefix none --format '{p} {f}')"
    if grep -E '^rkyv .*(aligned|_endian|pointer_width)|preserve_order|arbitrary_precision|float_roundtrip|max_level_' <<<"$tree"; then return 1; fi
    # See "Build time" in docs/testing.md.
    if grep '^icu_' <<<"$tree"; then return 1; fi
}

# The client as its users build it, without the features that the daemon enables in its dependencies.
client() { cargo check -p quorate-client && cargo check -p quorate-client --features tokio; }

# With an example, Cargo resolves the features that `lints` did, and reuses the dependencies that it checked.
documentation() { RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --lib --bin quorate-sim --bin '[!q]*' --example ledger --quiet; }

# The daemon and the harness as users build them, without the features that only tests enable.
shipped() {
    local package
    for package in quorate-server quorate quorate-perf; do cargo clippy -p "$package" -- -D warnings; done
}

# A member without Luau, C++ or PostgreSQL, beside daemons.
lean() {
    local flag
    for flag in quorate_no_scripts quorate_no_postgres; do cargo clippy -p quorate-server -- -D warnings --cfg "$flag"; done
    CXX=false RUSTFLAGS="$lean_flags" CARGO_TARGET_DIR="$builds/lean" \
        cargo build -p quorate-server --example member
    QUORATE_LEAN_MEMBER="$builds/lean/debug/examples/member" cargo test --workspace --test cluster -- --ignored lean::
}
