# The tests that `cargo test --workspace` leaves out.

# Prints `--test=NAME` for each test target that has `test = false`, except the two with steps of their own.
second_tier_targets() {
    cargo metadata --no-deps --format-version 1 | python3 -c '
import json, sys
for package in json.load(sys.stdin)["packages"]:
    for target in package["targets"]:
        if target["kind"] == ["test"] and not target["test"] and target["name"] not in ("loom", "planted"):
            print("--test=" + target["name"])'
}

# A step of its own, so that no step with a low priority builds while it holds Cargo's lock.
programs() {
    build_examples
    cargo test --workspace --no-run --test planted $(second_tier_targets)
}

second_tier() {
    local targets only_perf status=0
    targets="$(second_tier_targets)"
    build_examples
    # The excluded package has a `scenarios` too, which is in the first tier.
    cargo test --workspace --exclude quorate-engine-suite --no-fail-fast $targets | tee "$builds/second-tier.log" || status=1
    [ $status = 0 ] || grep -A 3 "^thread .* panicked at" "$builds/second-tier.log" | cut -c 1-400 >"$epilogue" || true
    # Unit tests that are slow without optimisation. The engine's take minutes, and are left to `properties`.
    cargo test --workspace --no-fail-fast --test unit_resp --test unit_server -- --ignored --skip a_planted_bug || status=1
    # The harness's unit tests. The other packages are selected only for their features, so that nothing is rebuilt.
    only_perf="$(script only-perf '[ "$CARGO_PKG_NAME" != quorate-perf ] || exec "$@"')"
    cargo test -p quorate-perf -p quorate -p quorate-net-suite --lib --config "target.$host.runner=['$only_perf']" || status=1
    return $status
}
