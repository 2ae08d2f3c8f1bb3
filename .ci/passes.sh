# shellcheck shell=bash
# The record of which checks have passed: an empty file for each pass, named by a hash of the check's inputs.
# A check is a part of .ci/full, or `run` for .ci/run. A record never spares a check; it shows what is untested.

PASSES=${OUTRIDER_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/outrider-tools}/passes

# The checks run the whole program, so every file is an input. Of the pages, the parts of .ci/full read
# only those whose commands they run.
inputs() {
    local files=(git ls-files -z --cached --others --exclude-standard --)
    if [ "$1" = run ]; then
        "${files[@]}" .
    else
        "${files[@]}" . ':!*.md' ':!docs/images' ':!tests/cpu-seconds.tsv' && "${files[@]}" docs/guides docs/operations
    fi
}

# record_of CHECK: the file that stands for a pass with the present inputs.
record_of() {
    local hash
    hash=$({
        rustc --version
        inputs "$1" | LC_ALL=C sort -zu | tar -c --null -T - --ignore-failed-read --mtime @0 \
            --owner 0 --group 0 --numeric-owner --mode go= --hard-dereference
    } | sha256sum) || return
    echo "$PASSES/$1-${hash%% *}"
}

# without_pass CHECK...: prints those that have not passed with the present inputs, one a line.
without_pass() {
    local check
    for check; do
        [ -e "$(record_of "$check")" ] || echo "$check"
    done
}

# Whether a variable makes this check leave something out, or test another program.
is_partial() {
    [ -z "${OUTRIDER_BIN:-}${OUTRIDER_IMAGE:-}" ] || return 0
    [[ ${OUTRIDER_SKIP_WINDOWS:-} == 1 && $1 =~ ^(run|windows)$ ]] ||
        [[ ${OUTRIDER_SKIP_KUBERNETES:-} == 1 && $1 =~ ^(run|kubernetes|image)$ ]]
}

# recorded CHECK COMMAND...: runs the command, and records its pass. It relies on `set -e` to end the
# script at a failure, because testing the status here would turn that option off inside the command.
recorded() {
    local check=$1 record
    shift
    if is_partial "$check"; then
        "$@"
        echo "No pass of $check is recorded: OUTRIDER_BIN, OUTRIDER_IMAGE or an OUTRIDER_SKIP variable is set."
        return
    fi

    record=$(record_of "$check")
    # A failure withdraws an earlier pass.
    rm -f "$record"
    "$@"

    if [ "$record" = "$(record_of "$check")" ]; then
        install -D -m 644 /dev/null "$record"
    else
        echo "No pass of $check is recorded: files changed while it ran."
    fi
}
