# shellcheck shell=bash
# The oldest C library that the Linux packages run on: that of RHEL 8. `.ci/tools glibc` installs it.

OLDEST_GLIBC=2.28
GLIBC_HOME=${OUTRIDER_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/outrider-tools}/glibc
GLIBC_SYSROOT=$GLIBC_HOME/$(uname -m)-conda-linux-gnu/sysroot

# build_for_oldest_glibc PROFILE: only the program is linked against that library, because build scripts run here.
build_for_oldest_glibc() {
    CFLAGS="${CFLAGS:+$CFLAGS }--sysroot=$GLIBC_SYSROOT" cargo rustc --profile "$1" --locked -p outrider --bin outrider -- \
        -Clink-arg={--sysroot="$GLIBC_SYSROOT",-B"$GLIBC_SYSROOT/usr/lib64",-L"$GLIBC_HOME/lib"}
}

# needed_glibc PROGRAM: prints the oldest version that starts it.
needed_glibc() {
    objdump -p "$1" | sed -n 's/.* GLIBC_\([0-9.]*\)$/\1/p' | sort -V | tail -n 1
}

# runs_on_oldest_glibc PROGRAM
runs_on_oldest_glibc() {
    local needed
    needed=$(needed_glibc "$1") && printf '%s\n' "$needed" $OLDEST_GLIBC | sort --version-sort --check=quiet
}
