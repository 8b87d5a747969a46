# The ways to install and deploy.

# cargo install, the Debian package and cargo package. Unoptimised, since speed is not the subject.
install() {
    cargo deb --version 2>/dev/null || cargo install --locked --debug --root "$builds/tools" cargo-deb
    command -v systemd-analyze >/dev/null || apt-get install -q -y --no-install-recommends systemd
    # The wrapper applies to our crates only, so the dependencies are those of `cargo build`.
    RUSTC_WORKSPACE_WRAPPER="$(script rustc-unoptimised 'exec "$@" ${CARGO_PKG_NAME:+-Copt-level=0 -Cdebug-assertions=off}')" \
        CARGO_TARGET_DIR="$builds" bash .ci/install
    ORDER_BOOK="$builds/debug/order_book" cargo test --workspace --test cluster order_book::
}

# The daemon as the package and the image have it, under the first tier's process tests and `defaults`.
dist() {
    if [ -z "${LLVM_PROFDATA:-}" ] && ! rustup component add llvm-tools && command -v micromamba >/dev/null; then
        export LLVM_PROFDATA="$builds/llvm/bin/llvm-profdata"
        local llvm
        llvm="$(rustc -vV | sed -n 's/^LLVM version: //p')"
        grep -qs "version ${llvm%%.*}\." <("$LLVM_PROFDATA" --version) ||
            micromamba create -q -y -p "$builds/llvm" -c conda-forge "llvm-tools=$llvm"
    fi
    net/packaging/build-dist
    export QUORATE_DAEMON="$builds/dist/quorate"
    "$QUORATE_DAEMON" version | grep 'guided build'
    cargo test --workspace --test smoke
    defaults
}

# The command lines of the container files, and a cluster that grows and shrinks, in network namespaces. Needs root.
growth() {
    "$builds/venv/bin/pip" install -q --disable-pip-version-check pyyaml
    cargo test --workspace --test cluster --no-run
    unshare --net --mount "$builds/venv/bin/python" .ci/growth "$builds/debug/quorate"
}
