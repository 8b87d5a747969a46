# Compatibility with earlier releases.

# The releases that programs and stored data must stay compatible with.
releases=(aae8265 64c88f1 06b8921e a579eaa4 62baa021 07cba7a6)

# Copies the source of the release in $1. With today's profiles and serde features it reuses the compiled dependencies.
copy_release() {
    local source="$builds/released/$1"
    rm -rf "$source" && mkdir -p "$source"
    git archive "$1" | tar -x -C "$source"
    sed -i -e '/^\[profile\./,$d' -e "s/^serde = .*/$(grep '^serde = ' Cargo.toml)/" "$source/Cargo.toml"
    sed -n '/^\[profile\./,$p' Cargo.toml >>"$source/Cargo.toml"
}

# Runs cargo on the copy called $1. The wrapper gives its own crates separate artifacts.
cargo_in_copy() (
    cd "$builds/released/$1"
    CARGO_TARGET_DIR="$builds" RUSTC_WORKSPACE_WRAPPER="$(script "rustc-$1" 'exec "$@"')" cargo "${@:2}"
)

# Makes the crates below `net` modules of `quorate` in the copy of the source in $1. cargo-semver-checks does not follow
# re-exports into another crate; this way it compares those items too, at the paths that `quorate` gives them.
inline_crates() (
    cd "$1/net"
    [ -d client ] || return 0
    sed -i '/^#\[doc(inline)\]/d' src/lib.rs
    sed -i 's/^\[features\]/&\ndefault = ["tokio"]/' client/Cargo.toml
    local crates=(client) crate name
    [ ! -d server ] || crates+=(resp server)
    for crate in "${crates[@]}"; do
        cp -r "$crate/src" "src/$crate" && mv "src/$crate/lib.rs" "src/$crate.rs"
        find "src/$crate" "src/$crate.rs" -name '*.rs' -exec sed -i "s/\bcrate::/crate::$crate::/g" {} +
        sed -i "s/^pub use quorate_$crate as $crate;/pub mod $crate;/" src/lib.rs
        grep -q "mod $crate;" src/lib.rs || echo "mod $crate;" >>src/lib.rs
        for name in $(sed -nE '/^\[dev-/q; /dependencies\]$/,$s/^([a-z0-9-]+)[ .].*workspace = true.*/\1/p' "$crate/Cargo.toml"); do
            sed -n '/^\[dependencies\]/,/^$/p' Cargo.toml | grep "^$name[ .]" >/dev/null ||
                sed -i "s/^\[dependencies\]/&\n$name.workspace = true/" Cargo.toml
        done
    done
    # `quorate` has the client's feature on, but none of its own by that name.
    find src -name '*.rs' -exec sed -i -E 's/\bquorate_(client|resp|server)\b/crate::\1/g; s/feature = "tokio"/all()/' {} +
)

# Writes the public API of the copy called $1 into its folder `api`.
describe_api() {
    inline_crates "$builds/released/$1"
    rm -rf "$builds/doc"
    cargo_in_copy "$1" doc --workspace --no-deps --lib
    mv "$builds/doc" "$builds/released/$1/api"
}

# No breaking change in a library crate since the last two releases.
semver() {
    # Its own debug profile would optimise 400 dependencies.
    cargo semver-checks --version 2>/dev/null ||
        cargo install --locked --debug --config 'profile.dev.package."*".opt-level=0' --root "$builds/tools" cargo-semver-checks
    local current="$builds/released/current" release baseline recipe status=0
    # Only rustdoc sees RUSTC_BOOTSTRAP: in cargo's environment it would rebuild the dependencies.
    RUSTDOC="$(script rustdoc-json 'RUSTC_BOOTSTRAP=1 exec rustdoc "$@"')"
    export RUSTDOC RUSTDOCFLAGS="-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow"
    rm -rf "$current" && mkdir -p "$current"
    cp -r Cargo.* README.md bench docs engine fuzz net perf "$current"
    describe_api current
    # The description of a release stays valid until the compiler or this file changes.
    recipe="$(rustc -V | cat - .ci/steps/releases.sh | sha256sum | cut -c-16)"
    for release in "${releases[@]: -2}"; do
        if [ ! -e "$builds/released/$release/api/$recipe" ]; then
            copy_release "$release"
            describe_api "$release"
            touch "$builds/released/$release/api/$recipe"
        fi
        for baseline in "$builds/released/$release"/api/quorate{,_engine,_client,_resp,_server,_perf}.json; do
            # These have crates of their own only in later releases.
            [[ -e $baseline || ! $baseline =~ _(client|resp|server).json$ ]] || continue
            cargo semver-checks --release-type minor --baseline-rustdoc "$baseline" --current-rustdoc "$current/api/${baseline##*/}" ||
                status=1
        done
    done
    return $status
}

# Builds each release and upgrades a loaded cluster from it, node by node.
upgrade() {
    local release
    for release in "${releases[@]}"; do
        [ -x "$builds/released/quorate-$release" ] && continue
        copy_release "$release"
        cargo_in_copy "$release" test --workspace --test no_alloc --no-run \
            --config profile.test.package.quorate.opt-level=0 --config profile.test.package.quorate-engine.opt-level=0
        cp "$builds/debug/quorate" "$builds/released/quorate-$release"
    done
    export QUORATE_FIRST_RELEASE="$builds/released/quorate-${releases[0]}" QUORATE_RELEASED="$builds/released/quorate-${releases[1]}"
    export QUORATE_THIRD_RELEASE="$builds/released/quorate-${releases[2]}" QUORATE_FOURTH_RELEASE="$builds/released/quorate-${releases[3]}"
    export QUORATE_FIFTH_RELEASE="$builds/released/quorate-${releases[4]}" QUORATE_SIXTH_RELEASE="$builds/released/quorate-${releases[5]}"
    build_examples
    cargo test --workspace --test cluster -- --ignored --test-threads 2 upgrade::
}
