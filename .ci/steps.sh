# shellcheck shell=bash
# What .ci/run and .ci/full share.

# A missing tool makes a test fail here; elsewhere the test reports that it was skipped.
export OUTRIDER_CI=1
export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}

# Runs a command, and says how long it took.
step() {
    local start=$SECONDS
    printf '\n== %s\n' "$*"
    "$@"
    printf '== done in %d s\n' $((SECONDS - start))
}
