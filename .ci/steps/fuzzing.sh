# Coverage-guided fuzzing. docs/testing.md lists the settings.

# Builds the targets with libFuzzer's coverage, at the optimisation level in $1. Unlike `cargo fuzz`, this instruments only our
# crates, and reuses the dependencies of `cargo build`.
build_fuzzers() {
    local flags=(--cfg fuzzing -Cdebug-assertions=on -Coverflow-checks=on -Ccodegen-units=16 -Cpasses=sancov-module
        -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares}) body
    [ "${FUZZ_SANITIZER:=address}" = none ] || flags+=("-Zsanitizer=$FUZZ_SANITIZER")
    # Cargo's queries name no crate, and a build script links no libFuzzer. The targets reach little of the server and the command line.
    body="case \$CARGO_CRATE_NAME in '' | build_script_*) exec \"\$@\" ;; quorate | quorate_server) level=0 ;; *) level=$1 ;; esac
RUSTC_BOOTSTRAP=1 exec \"\$@\" -Copt-level=\$level ${flags[*]}"
    # Cargo notices a wrapper's name, not its contents.
    RUSTC_WORKSPACE_WRAPPER="$(script "rustc-fuzz-$(sha256sum <<<"$body" | cut -c-8)" "$body")" \
        cargo build -p quorate-fuzz --bins --features libfuzzer-sys/link_libfuzzer --config profile.dev.package.libfuzzer-sys.opt-level=1
}

# Runs the target in $1 from its earlier finds and its regressions. A failing input is left in fuzz/artifacts.
run_fuzzer() {
    local log="fuzz/artifacts/$1/log"
    mkdir -p "fuzz/corpus/$1" "fuzz/artifacts/$1"
    if "$fuzzers/$1" "fuzz/corpus/$1" "fuzz/regressions/$1" -artifact_prefix="fuzz/artifacts/$1/" -max_total_time="${FUZZ_SECONDS:-60}" \
        -max_len=4096 -len_control=0 -rss_limit_mb=2048 -timeout="$input_seconds" -print_final_stats=1 >"$log" 2>&1; then
        echo "$1: $(grep -a DONE "$log" | tail -1)"
    else
        printf '%s failed; the end of %s:\n%s\n' "$1" "$log" "$(tail -40 "$log")"
        return 1
    fi
}

fuzzing() {
    local level="${FUZZ_OPT_LEVEL:-1}" targets target
    targets="${FUZZ_TARGETS:-$(basename -s .rs fuzz/fuzz_targets/*.rs)}"
    export fuzzers="$builds/fuzzers" input_seconds=$((level == 0 ? 120 : 10)) ASAN_OPTIONS="${ASAN_OPTIONS:-detect_odr_violation=0}"
    export LSAN_OPTIONS="${LSAN_OPTIONS:-suppressions=fuzz/lsan.supp}"
    build_fuzzers "$level"
    # An ordinary build would replace them where they are.
    mkdir -p "$fuzzers"
    for target in $targets; do ln -f "$builds/debug/$target" "$fuzzers/"; done
    export -f run_fuzzer
    xargs -n 1 -P "$(nproc)" bash -c 'run_fuzzer "$1"' _ <<<"$targets"
}
