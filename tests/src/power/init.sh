#!/bin/busybox sh
# shellcheck shell=dash
# First process of the machines whose plug is pulled. What a machine is for stands in /job.
/bin/busybox --install -s /bin
mkdir -p /proc /sys /dev /tmp
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
for module in $(cat /modules/order); do
    insmod "/modules/$module" || echo "INIT: $module does not load"
done
ip link set lo up
if [ -e /sys/class/net/eth0 ]; then
    # QEMU's user network gives this address to its only guest. Without a route there is nobody else to talk to.
    ip addr add 10.0.2.15/24 dev eth0
    ip link set eth0 up
fi
. /job
