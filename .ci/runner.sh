# The environment and helpers of all steps, and the loop that runs them.
# Steps select the whole workspace where they can: `-p` resolves other features and rebuilds the dependencies.

builds="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
host="$(rustc -vV | sed -n 's/^host: //p')"
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}" CI="${CI:-true}"
# Panics name their lines without it.
export CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_TEST_DEBUG=false
# What `packages` installs.
export PATH="$PATH:$builds/tools/bin" NODE_PATH="$builds/node/node_modules" QUORATE_PYTHON="$builds/venv/bin/python"
# What a step writes there is printed when all have ended, so that their output does not bury the reasons for a failure.
epilogue="$builds/epilogue.log"

# Writes a shell script into the build directory and prints its path.
script() {
    mkdir -p "$builds"
    printf '#!/bin/sh\n%s\n' "$2" >"$builds/$1"
    chmod +x "$builds/$1"
    echo "$builds/$1"
}

# The rest of this step gets only the processor time that the steps beside it leave.
use_idle_time() { chrt --idle --pid 0 "$BASHPID" || true; }

# Some cluster tests run the order book, which `cargo test --test` does not build.
build_examples() { cargo build --workspace --profile test --examples; }

run_steps() {
    case "${1:-quick}" in
        quick) steps=("${quick[@]}") ;;
        deep) steps=("${quick[@]}" "${deep[@]}") ;;
        *) steps=("$@") ;;
    esac
    for step in ${steps[*]//+/ }; do
        case " ${quick[*]//+/ } ${deep[*]} " in
            *" $step "*) ;;
            *) echo "no step is called $step; there are: quick deep ${quick[*]//+/ } ${deep[*]}" >&2 && exit 2 ;;
        esac
    done
    # A step that fails leaves no other running.
    trap 'wait; [ ! -e "$epilogue" ] || cat "$epilogue"' EXIT
    rm -f "$epilogue"
    for together in "${steps[@]}"; do
        printf '\n== %s (%s)\n' "$together" "$(date -u +%H:%M:%S)"
        began=$SECONDS running=()
        for step in ${together//+/ }; do
            # So that they get Cargo's lock in the order of their names.
            [ ${#running[@]} = 0 ] || sleep 3
            # In a shell of its own: a step may change its folder and environment. The last one stays in the foreground.
            if [ "$step" = "${together##*+}" ]; then (set -e; "$step"); else "$step" & running+=($!); fi
        done
        for one in "${running[@]}"; do wait "$one"; done
        printf '== %s: %d s\n' "$together" $((SECONDS - began))
    done
    printf '\n== done, %d s\n' "$SECONDS"
}
