#!/bin/sh
# daemon.sh FOLDER IMAGES NAME
# Runs libvirtd as a host of its own, until standard input closes. Start it in new mount, UTS and network namespaces.
set -eu
# Everything in this network namespace is ended below.
[ "$(readlink /proc/self/ns/net)" != "$(readlink "/proc/$PPID/ns/net")" ]
cd "$1"
mkdir -p run/lock lib/images lib/dnsmasq etc log/libvirt/qemu log/swtpm/libvirt/qemu cache ca
mkdir -p /var/lib/libvirt /etc/libvirt /var/lib/swtpm-localca
for pair in run:/run lib:/var/lib/libvirt etc:/etc/libvirt log:/var/log cache:/var/cache ca:/var/lib/swtpm-localca; do
    mount --bind "${pair%%:*}" "${pair#*:}"
done
mount --bind "$2" /var/lib/libvirt/images
# Debian's libvirtd looks this account up before it reads qemu.conf. Only the package with the services creates it.
printf 'libvirt-qemu:x:65534:65534::/:/bin/false\n' | cat /etc/passwd - >passwd
printf 'libvirt-qemu:x:65534:\n' | cat /etc/group - >group
mount --bind passwd /etc/passwd
mount --bind group /etc/group
# Guests are emulated. Where only root may use KVM, libvirt offers it although QEMU cannot open it, and probes QEMU again at each call.
if [ -e /dev/kvm ]; then
    install -m 0 /dev/null no-kvm
    mount --bind no-kvm /dev/kvm
fi
mount -t sysfs sysfs /sys
hostname "$3"
ip link set lo up
# SPICE listens only on a host that has an address.
ip address add 192.0.2.1/32 dev lo
cat >etc/qemu.conf <<END
user = "+65534"
group = "+65534"
swtpm_user = "root"
swtpm_group = "root"
security_driver = "none"
stdio_handler = "file"
cgroup_controllers = []
namespaces = []
END
cat >etc/libvirtd.conf <<END
host_uuid = "$(cat /proc/sys/kernel/random/uuid)"
auth_unix_rw = "none"
auth_unix_ro = "none"
END
# As a service manager would, this starts the daemon again when a test ends it.
while :; do
    libvirtd >>libvirtd.log 2>&1 || sleep 1
done >/dev/null 2>&1 </dev/null &
supervisor=$!
echo started
cat >/dev/null
kill "$supervisor"
own=$(readlink /proc/self/ns/net)
for link in /proc/[0-9]*/ns/net; do
    [ "$(readlink "$link" 2>/dev/null)" = "$own" ] || continue
    pid=${link#/proc/}
    [ "${pid%%/*}" = $$ ] || kill -KILL "${pid%%/*}" 2>/dev/null || :
done
