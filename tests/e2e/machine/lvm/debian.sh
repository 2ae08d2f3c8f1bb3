#!/bin/bash
# The steps of debian.rs that run inside the emulated machine: debian.sh LAYOUT STEP [ARGUMENT]
set -euo pipefail
export PATH=/usr/local/bin:/usr/sbin:/usr/bin
layout=$1
# It overwrites disks.
[ "$0" = /mnt/run ] && [ "$(findmnt -no LABEL /mnt)" = stick ] || exit 2
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR
set -E

live() {
    /lib/systemd/systemd-udevd --daemon
    "$1"
    sync
    echo @READY
}

# partition DISK SIZE...: the first of these partitions has the number 2.
partition() {
    { printf '%s\n' 'label: gpt' ',1M,21686148-6449-6E6F-744E-656564454649' && printf ',%s\n' "${@:2}"; } | sfdisk -q "$1"
    udevadm settle
}

# volume DEVICE MOUNT-POINT
volume() {
    mkfs.ext4 -q -b 4096 -N 8000 "$1"
    attach "$1" "$2" ext4 defaults
}

attach() {
    local name=$1
    mount --mkdir -t "$3" -o "$4" "$1" "/target$2"
    [[ $name = /dev/mapper/* ]] || name=UUID=$(blkid -po value -s UUID "$1")
    echo "$name $2 $3 $4,x-systemd.device-timeout=20m" >>/run/fstab
}

# array NUMBER LEVEL OPTION MEMBER...
array() {
    mdadm --create "/dev/md$1" --quiet --run --assume-clean --level="$2" "$3" --raid-devices=$(($# - 3)) "${@:4}"
}

volume_group() {
    vgcreate system "$1"
    lvcreate -L 16m -n home system
    lvcreate -l 100%FREE -n root system
    volume /dev/mapper/system-root /
    volume /dev/mapper/system-home /home
}

lay_out_partition() {
    partition /dev/vda 8M,uefi 300M
    volume /dev/vda3 /
    mkfs.fat /dev/vda2
    attach /dev/vda2 /boot/efi vfat defaults
}

lay_out_lvm() {
    partition /dev/vda 64M 300M
    volume_group /dev/vda3
    volume /dev/vda2 /boot
}

lay_out_btrfs() {
    partition /dev/vda 400M
    mkfs.btrfs -q /dev/vda2
    mount /dev/vda2 /media
    btrfs subvolume create /media/@rootfs
    btrfs subvolume create /media/@home
    umount /media
    attach /dev/vda2 / btrfs subvol=@rootfs
    attach /dev/vda2 /home btrfs subvolid=257
    options=rootflags=subvol=@rootfs
}

lay_out_raid() {
    for disk in /dev/vd[a-d]; do partition "$disk" 64M 100M 10M 10M 10M; done
    array 2 1 --metadata=1.0 /dev/vd[a-d]2
    array 3 5 --bitmap=internal /dev/vd[a-d]3
    array 4 10 --chunk=64 /dev/vd[a-c]4
    array 5 6 --chunk=64 /dev/vd[a-d]5
    array 6 0 --chunk=64 /dev/vd[a-d]6
    volume /dev/md3 /
    volume /dev/md2 /boot
    volume /dev/md4 /home
    volume /dev/md5 /opt
    vgcreate -s 1m data /dev/md6
    lvcreate -L 16m -n srv data
    volume /dev/mapper/data-srv /srv
}

# LVM on LUKS on a mirror.
lay_out_luks() {
    for disk in /dev/vd[ab]; do partition "$disk" 64M 320M; done
    array 2 1 --metadata=1.2 /dev/vd[ab]2
    array 3 1 --bitmap=internal /dev/vd[ab]3
    echo secret | cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 -d - /dev/md3
    echo secret | cryptsetup open -d - /dev/md3 crypt
    volume_group /dev/mapper/crypt
    volume /dev/md2 /boot
    options=cryptopts=target=crypt,source=UUID=$(cryptsetup luksUUID /dev/md3),luks,key=secret,keyscript=/bin/echo
}

install_system() {
    local options='' root boot
    "lay_out_$layout"
    # Without what only the installation needs, since each byte passes through an emulated agent.
    tar -cC / -b 512 --one-file-system --exclude={./target,./usr/lib/grub,'grub-*','*perl*','*apt*','libdb-*',./var/{lib/dpkg,cache,log}} \
        --exclude={./usr/share/grub,'libstdc++*','libgnutls*',kvm,'kernel/fs/'{'[!bfn]*','nfs*'},'drivers/'{'[!mnv]*','nv*'}} . |
        tar -xC /target -b 512
    cp /run/fstab /target/etc/fstab
    echo dm_snapshot >>/target/etc/modules
    printf '%s\n' '[Service]' "ExecStart=sh -c 'mount -rL stick /mnt; exec bash /mnt/run $layout serve'" \
        >/target/etc/systemd/system/shell.service
    ln -s ../shell.service /target/etc/systemd/system/multi-user.target.wants/
    # They only cost time.
    systemctl -q --root=/target mask {timers,getty}.target e2scrub_reap lvm2-monitor mdmonitor modprobe@.service \
        systemd-{sysusers,pstore,update-utmp,journal-flush,binfmt} {dev-{hugepages,mqueue},sys-kernel-{debug,config}}.mount
    if [ "$layout" = partition ]; then
        grub-install --boot-directory=/target/boot --target=x86_64-efi --efi-directory=/target/boot/efi \
            --bootloader-id=debian --no-nvram --install-modules='normal linux' --fonts=
        # In place of a boot entry. It is gone before the backup.
        install -D /target/boot/efi/EFI/{debian/grubx64.efi,BOOT/BOOTX64.EFI}
    else
        grub-install --boot-directory=/target/boot --target=i386-pc --install-modules='normal linux' --fonts= /dev/vda
    fi
    read -r root _ </run/fstab
    boot=$(grub-mkrelpath /target/boot)
    printf '%s\n' "linux $boot/vmlinuz-$(uname -r) root=$root $options console=ttyS0 quiet no_timer_check mitigations=off cryptomgr.notests norandmaps panic=-1" \
        "initrd $boot/initrd.img-$(uname -r)" boot >/target/boot/grub/grub.cfg
    umount -R /target
}

# QEMU passes packets for 127.0.0.1 to the loopback of the test. There is no other route.
serve() {
    udevadm settle
    local nic
    nic=$(basename /sys/class/net/e*)
    busybox ip addr del 127.0.0.1/8 dev lo
    busybox ip addr add 10.0.2.15/24 dev "$nic"
    busybox ip link set "$nic" up
    echo 1 >"/proc/sys/net/ipv4/conf/$nic/route_localnet"
    busybox ip route add 127.0.0.1/32 via 10.0.2.2
    busybox nc -ll -p 23 -e /bin/sh &
    until grep -q :0017 /proc/net/tcp*; do sleep 1; done
    echo @READY >/dev/ttyS0
    wait
}

install_agent() {
    rm -rf /boot/efi/EFI/BOOT
    # A debug build is as large as the system.
    mount --mkdir -t tmpfs program /usr/local/lib/outrider-node
    printf '%s\n' 'limits = { read_size = "1 MiB", in_flight = "2 MiB" }' \
        '[machine]' 'exclude = ["/mnt"]' 'restore_in_place = ["/home"]' 'freeze_timeout = "5m"' >/run/settings
    /mnt/outrider node install --join "$1" --connect-timeout 5m --settings /run/settings 2>&1 | tee /run/installed
    if grep -i warning /run/installed; then false; fi
    grep -q 'or as whole disks' /run/installed
    outrider --version
}

describe_files() {
    stat -c '%n %u:%g %a %Y' /{etc,home}/site{,/rows,/small}
    md5sum /{etc,home}/site/* /{opt,srv}/rows /usr/bin/[a-d]*sh
}

start_writing() {
    mkdir /{etc,home}/site
    if [ "$layout" = btrfs ]; then
        btrfs property set /etc/site compression zstd
        btrfs property set /home/site compression zlib
    fi
    seq 300000 | tee /{etc/site,home/site,opt,srv}/rows >/dev/null
    sync
    [ "$layout" != btrfs ] || btrfs -q subvolume snapshot / /.snapshot
    for site in /{etc,home}/site; do
        for block in 9 700; do echo new | dd of="$site/rows" bs=4k seek=$block conv=notrunc status=none; done
        seq 400 >"$site/small"
        ln -s rows "$site/link"
        chown -R 12:34 "$site"
        chmod 2750 "$site" "$site/rows"
    done
    describe_files >/root/files
    systemd-run -qu writer bash /mnt/run "$layout" write
    until [ -s /home/journal ]; do sleep 1; done
    wc -l </home/journal
}

write() {
    for ((n = 1; ; n++)); do
        echo $n >>/journal
        echo $n >>/home/journal
        sync /journal
        sleep 2
    done
}

stop_writing() {
    systemctl stop writer
    journalctl -u outrider-node -o cat | tail -20
    rm -r /home/site
    echo lost >/etc/site/rows
    sed -i 's|"/home"|&, "/etc"|' /etc/outrider/node.toml
    systemctl stop outrider-node
    outrider node install --connect-timeout 5m
}

check_files() {
    describe_files | diff /root/files -
}

restore() {
    /mnt/outrider disk write --from /mnt/target --kit /mnt/kit --vm guest:server --disk /dev/vda --to /dev/vda --overwrite
}

check_file_systems() {
    local device checked=0
    udevadm settle
    if [ "$layout" = luks ]; then
        echo secret | cryptsetup open -d - "$(blkid -o device -t TYPE=crypto_LUKS)" crypt
    fi
    vgchange -ay
    for device in $(blkid -o device); do
        case $(blkid -o value -s LABEL -s TYPE "$device") in
        ext4) e2fsck -fn "$device" ;;
        btrfs) btrfs check --check-data-csum "$device" ;;
        *) continue ;;
        esac
        checked=$((checked + 1))
    done
    local -A volumes=([partition]=1 [lvm]=3 [btrfs]=1 [raid]=5 [luks]=3)
    [ $checked = "${volumes[$layout]}" ]
}

# The journals have no gap, show one instant, and have grown during the backup.
check_system() {
    local first second md
    first=$(wc -l </journal) second=$(wc -l </home/journal)
    seq "$first" | cmp - /journal
    seq "$second" | cmp - /home/journal
    ((second > $1 && first >= second && first - second <= 1))
    check_files
    shopt -s nullglob
    for md in /sys/block/md*/md/sync_action; do
        until [ "$(<"$md")" = idle ]; do sleep 1; done
        md=${md%/*}
        [ "$(<"$md/array_state")" != read-auto ] || echo active >"$md/array_state"
        echo check >"$md/sync_action"
        until [ "$(<"$md/sync_action")" = idle ]; do sleep 1; done
        [ "$(<"$md/degraded") $(<"$md/mismatch_cnt")" = '0 0' ]
    done
    lsblk
}

"${@:2}"
