#!/bin/sh
# Written by the Outrider agent. To turn it off, make this file empty.
#
# QEMU cannot revert an image that has a dirty bitmap. libvirt reverts a running domain by stopping and starting it, and runs this
# hook in between. It removes Outrider's bitmaps from the images that have internal snapshots; their next backup reads everything.
case $2 in
prepare | release) ;;
*) exit 0 ;;
esac

# Prints the top image of each qcow2 disk in the domain's XML.
images() {
    sed -n "/<disk /,/<backingStore\|<mirror\|<\/disk>/ {
        /<disk /h
        /<driver /h
        /<source \(file\|dev\)='\// { x; /type='qcow2'/ { x; s/^[^']*'\([^']*\)'.*/\1/p; }; }
    }" | sed "s/&apos;/'/g; s/&quot;/\"/g; s/&lt;/</g; s/&gt;/>/g; s/&amp;/\&/g"
}

images | while IFS= read -r image; do
    info=$(LC_ALL=C qemu-img info --force-share -f qcow2 "$image") || continue
    printf '%s\n' "$info" | grep -q '^Snapshot list:' || continue
    # During a migration, the QEMU of another host has the image open, and the volume may have no locks.
    printf '%s\n' "$info" | grep -q ': in-use$' && continue
    printf '%s\n' "$info" | sed -n 's/^ *name: \(outrider-[0-9a-f]\{8\}-[0-9a-f]\{32\}\)$/\1/p' | while read -r bitmap; do
        qemu-img bitmap -f qcow2 --remove "$image" "$bitmap"
    done
done >&2

# Any other status would keep the domain from starting.
exit 0
