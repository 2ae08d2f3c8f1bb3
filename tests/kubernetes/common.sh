# shellcheck shell=bash disable=SC2034
# The addresses of the test cluster, and what its scripts share.

KUBE_TOOLS=${OUTRIDER_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/outrider-tools}/kubernetes
PATH=${OUTRIDER_HELM_DIR:+$OUTRIDER_HELM_DIR:}$KUBE_TOOLS/conda/bin:$KUBE_TOOLS/debian/usr/bin:$KUBE_TOOLS/debian/usr/sbin:$PATH:/usr/sbin:/sbin
VERSION=$(sed -n 's/^appVersion: "\(.*\)"/\1/p' "$(dirname "${BASH_SOURCE[0]}")/../../charts/outrider/Chart.yaml")
NODES=(1 2 3)
LAN=10.88.0.1
SERVICES=10.96.0.0/16
PODS=10.89.0.0/16

address_of() { echo "10.88.0.1$1"; }
pods_of() { echo "10.89.$1.0/24"; }

# KUBE_DUAL_STACK=1 adds IPv6 as the second family.
SERVICES6=fd96::/112
PODS6=fd89::/32
address6_of() { echo "fd88::1$1"; }
pods6_of() { echo "fd89:$1::/64"; }
# if_dual_stack COMMAND...
if_dual_stack() { [ -z "${KUBE_DUAL_STACK:-}" ] || "$@"; }

fail() {
    echo "kubernetes: $*" >&2
    exit 1
}

# daemon NAME COMMAND...
daemon() {
    setsid "${@:2}" </dev/null >>"$KUBE_STATE/logs/$1" 2>&1 &
}

# wait_for WHAT COMMAND...
wait_for() {
    local deadline=$((SECONDS + 240))
    until "${@:2}" >/dev/null 2>&1; do
        if [ $SECONDS -ge $deadline ]; then
            tail -n 8 "$KUBE_STATE"/logs/* >&2
            fail "$1 did not start"
        fi
        sleep 0.5
    done
}

# replace FILE TEXT: only this mount namespace sees the new content.
replace() {
    local file
    file=$(mktemp /run/replacement.XXXXXX)
    echo "$2" >"$file"
    chmod 644 "$file"
    mount --bind "$file" "$1"
}

# Shows the devices of this network namespace, and control groups v2 that cannot be changed, whichever version the machine uses.
protect_control_groups() {
    mount -o ro -t sysfs sysfs /sys
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount -o remount,bind,ro /sys/fs/cgroup
}
