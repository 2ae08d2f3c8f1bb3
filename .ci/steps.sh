# shellcheck shell=bash
# What .ci/run and .ci/full share.

# A missing tool makes a test fail here; elsewhere the test reports that it was skipped.
export OUTRIDER_CI=1
export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}

# The CPU time of all commands that this script has waited for. Daemons that tests start are missing from it.
cpu_seconds() {
    awk '{ print int(($16 + $17) / 100) }' /proc/$$/stat
}

# Runs a command, and says how long it took.
step() {
    local start=$SECONDS cpu_start
    cpu_start=$(cpu_seconds)

    printf '\n== %s\n' "$*"
    "$@"
    printf '== done in %d s, %d CPU-seconds\n' $((SECONDS - start)) $(($(cpu_seconds) - cpu_start))
}

report_success() {
    printf '\nall good after %d s, and at least %d CPU-seconds\n' $SECONDS "$(cpu_seconds)"
}
