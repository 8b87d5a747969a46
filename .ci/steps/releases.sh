# Compatibility with the previous release.

release=07cba7a6

# Runs cargo on the copy of the source called $1. The wrapper gives its own crates separate artifacts.
cargo_in_copy() (
    cd "$builds/released/$1"
    CARGO_TARGET_DIR="$builds" RUSTC_WORKSPACE_WRAPPER="$(script "rustc-$1" 'exec "$@"')" cargo "${@:2}"
)

# Empties the copy called $1, and unpacks the standard input there.
unpack_copy() {
    rm -rf "$builds/released/$1" && mkdir -p "$builds/released/$1"
    tar -x -m -C "$builds/released/$1"
}

# The release's examples, and those in its manual that use our crates, compile and run unchanged against this source.
examples() {
    git ls-files -z | tar -c --null -T - | unpack_copy examples
    git archive $release engine/examples net/examples net/server/examples \
        docs/{architecture,embedding,rust-machines,machine-replay}.md README.md net/tests/cluster/machine_guide |
        tar -x -m -C "$builds/released/examples"
    cargo_in_copy examples test --workspace --doc _page
    cargo_in_copy examples build --workspace --profile test --examples
    "$builds/debug/examples/ledger"
    cargo_in_copy examples test --workspace --test smoke --test cluster -- the_example_in_the_readme machine_guide:: order_book:: trading_feed::the_guide
}

# Builds the release and upgrades a loaded cluster from it, node by node.
upgrade() {
    export QUORATE_RELEASED="$builds/released/quorate-$release"
    if [ ! -x "$QUORATE_RELEASED" ]; then
        git archive $release | unpack_copy $release
        cargo_in_copy $release test --workspace --test no_alloc --no-run \
            --config profile.test.package.quorate.opt-level=0 --config profile.test.package.quorate-engine.opt-level=0
        cp "$builds/debug/quorate" "$QUORATE_RELEASED"
    fi
    build_examples
    cargo test --workspace --test cluster -- --ignored --test-threads 2 upgrade::
}
