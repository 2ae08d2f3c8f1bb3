# shellcheck shell=bash
# The record of the slow suites: an empty file for each pass, named by a hash of the suite's inputs.

SLOW_SUITES=(guests browser benchmarks qualification windows kubernetes)
PASSES=${OUTRIDER_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/outrider-tools}/passes
declare -A due=()

# The suites run the whole program, so every file is an input, except for the pages that they do not read.
inputs() {
    git ls-files -z --cached --others --exclude-standard -- . ':!*.md' ':!docs/images'
    [ "$1" != kubernetes ] || git ls-files -z docs/operations
}

record_of() {
    local hash
    hash=$({
        rustc --version
        inputs "$1" | LC_ALL=C sort -zu | tar -c --null -T - --ignore-failed-read --mtime @0 \
            --owner 0 --group 0 --numeric-owner --mode go= --hard-dereference
    } | sha256sum) || return
    echo "$PASSES/$1-${hash%% *}"
}

# Fills `due` with the suites that have not passed with today's inputs.
find_due_suites() {
    local suite record
    for suite in "${SLOW_SUITES[@]}"; do
        record=$(record_of "$suite")
        [ -e "$record" ] || due[$suite]=$record
    done
}

is_due() {
    [ -n "${due[$1]:-}" ]
}

# passed SUITE...: records those that were due, unless they were left out, tested another program, or
# had their inputs changed meanwhile.
passed() {
    local suite switch
    [ -z "${OUTRIDER_BIN:-}${OUTRIDER_IMAGE:-}${OUTRIDER_SKIP_SUITES:-}" ] || return 0
    for suite; do
        switch=OUTRIDER_SKIP_${suite^^}
        if is_due "$suite" && [ "${!switch:-}" != 1 ] && [ "${due[$suite]}" = "$(record_of "$suite")" ]; then
            install -D -m 644 /dev/null "${due[$suite]}"
            unset "due[$suite]"
        fi
    done
}
