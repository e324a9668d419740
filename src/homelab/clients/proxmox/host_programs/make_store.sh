# Gives a pool a sparse volume with XFS for the archives of homelab, and makes it a Proxmox storage. It runs in bash on
# the host of that pool, and can be repeated after a kill at any line.
#
# Arguments: MODE KIND POOL SIZE_MIB STORAGE PATH HOST
# KIND is lvmthin or zfspool, and POOL is GROUP/THINPOOL or a ZFS dataset. MODE is one of these:
#
#   create  Creates what is missing, grows the volume to SIZE_MIB, and returns its free blocks to the pool.
#           The exit code is 3 if the owner has removed or disabled the storage.
#   attach  Brings back the storage of an existing volume. The exit code is 4 if there is no such volume.
set -eu -o pipefail
mode=$1 kind=$2 pool=$3 size_mib=$4 storage=$5 path=$6 host=$7
export LC_ALL=C LVM_SUPPRESS_FD_WARNINGS=1
exec >/dev/null

# Proxmox takes only names such as vm-100-disk-0 for disks, so the removal of a VM never touches these volumes.
if test "$kind" = lvmthin; then
    group=${pool%/*} devices=/dev
    volume=$group/homelab-backups-${pool#*/}
    unfinished=$group/homelab-unfinished-${pool#*/}
else
    devices=/dev/zvol
    volume=$pool/homelab-backups
    unfinished=$pool/homelab-unfinished
fi
device=$devices/$volume

lvmthin_list() { run lvs --noheadings --options lv_full_name "$group"; }
lvmthin_create() { run lvcreate --yes --thin --virtualsize "${size_mib}m" --name "${unfinished#*/}" "$pool"; }
lvmthin_discard() { run lvremove --yes "$unfinished"; }
lvmthin_publish() { run lvrename "$unfinished" "$volume"; }
lvmthin_activate() { run lvchange --activate y "$volume"; }
lvmthin_grow() { run lvextend --size "${size_mib}m" "$volume"; }

zfspool_list() { run zfs list -H -o name -d 1 "$pool"; }
zfspool_create() { run zfs create -s -b 64k -V "${size_mib}M" -o com.sun:auto-snapshot=false "$unfinished"; }
zfspool_discard() { run zfs destroy -r "$unfinished"; }
zfspool_publish() { run zfs rename "$unfinished" "$volume"; }
zfspool_activate() { :; }
zfspool_grow() { run zfs set "volsize=${size_mib}M" "$volume"; }

fail() { # MESSAGE [EXIT_CODE]
    echo "$1" >&2
    exit "${2:-1}"
}

# Runs a program. If it fails, the script ends with the first line of its errors that is not a warning.
run() {
    local errors
    { errors=$("$@" 2>&1 >&3) && return; } 3>&1
    fail "${1%_with_mount} has failed: $(awk 'NF && !/WARNING/ { $1 = $1; print; exit }' <<<"$errors")"
}

has_volume() { grep -qxF -- "$1" <<<"${volumes// /}"; }

# Prints missing, foreign, disabled or enabled. An entry in storage.cfg looks like this:
#
#   dir: homelab-local-lvm-pve1
#           disable
#           path /mnt/pve/homelab-local-lvm-pve1
read_entry() {
    run awk -v storage="$storage" -v path="$path" '
        /^[a-z]+:/ { is_ours = $2 == storage; if (is_ours) kind = $1 }
        is_ours && $1 == "path" { has_path = $2 == path }
        is_ours && $1 == "disable" { is_disabled = $2 != "0" }
        END {
            if (kind == "") print "missing"
            else if (kind != "dir:" || !has_path) print "foreign"
            else print (is_disabled ? "disabled" : "enabled")
        }' /etc/pve/storage.cfg
}

# pvesm refuses a folder that is not mounted. Only pvesm sees this mount, so nobody can put a file into it.
pvesm_with_mount() {
    # shellcheck disable=SC2016  # the inner shell expands these
    unshare --mount sh -c 'mount -t tmpfs tmpfs "$0" && exec "$@"' "$path" pvesm "$@"
}

add_entry() {
    run mkdir -p "$path"
    run pvesm_with_mount add dir "$storage" --path "$path" --is_mountpoint 1 --content backup --nodes "$host"
}

# Nothing else is ever formatted, because a damaged volume cannot be told from an empty one.
create_volume() {
    command -v mkfs.xfs || fail "mkfs.xfs is missing. To install it, run: apt-get install xfsprogs"
    if has_volume "$unfinished"; then "${kind}_discard"; fi
    "${kind}_create"
    run udevadm wait --settle --timeout=60 "$devices/$unfinished"
    run mkfs.xfs -q -K -m reflink=1,rmapbt=0 -d noalign "$devices/$unfinished"

    # The entry comes first. A finished volume without one then proves that the owner has removed it.
    if test "$entry" = missing; then add_entry; fi
    "${kind}_publish"
}

# The device wants the unit, so no boot waits for a volume that is gone. `discard` returns deleted blocks to the pool.
format_unit() {
    cat <<END_OF_UNIT
[Unit]
Description=Backups of homelab in $volume

[Mount]
What=$device
Where=$path
Type=xfs
Options=nofail,noatime,discard,nodev,nosuid,noexec

[Install]
WantedBy=$(systemd-escape --path --suffix=device "$device")
END_OF_UNIT
}

mount_volume() {
    local unit
    unit=$(run systemd-escape --path --suffix=mount "$path")
    if ! format_unit | cmp -s - "/etc/systemd/system/$unit" || ! systemctl is-enabled "$unit" 2>&1; then
        format_unit | run tee "/etc/systemd/system/$unit"
        run systemctl enable "$unit"
    fi

    "${kind}_activate"
    run udevadm wait --timeout=60 "$device"
    if ! test -d "$path"; then run systemctl stop "$unit"; fi # after an I/O error, XFS refuses everything
    systemctl start "$unit" 2>/dev/null || fail "$volume cannot be mounted. For the reason, run: journalctl -u '$unit'"
    test "$(findmnt --noheadings --output SOURCE "$path")" -ef "$device" || fail "something else is mounted at $path"

    run mkdir -p "$path/dump"
    run chmod 700 "$path" "$path/dump" # archives hold the secrets of the cluster
}

grow_volume() {
    local size_bytes
    size_bytes=$(run blockdev --getsize64 "$device")
    if test "$size_bytes" -lt $((size_mib << 20)); then "${kind}_grow"; fi
    run xfs_growfs -d "$path"
}

exec 9>/run/homelab-store.lock
flock --wait 120 9 || fail "another run is still setting up a store on $host"
volumes=$("${kind}_list")
entry=$(read_entry)
if test "$entry" = foreign; then fail "the storage $storage exists, but is not a directory at $path"; fi

if test "$mode" = attach; then
    has_volume "$volume" || fail "$volume does not exist" 4
    mount_volume
    if test "$entry" = missing; then add_entry; fi
    if test "$entry" = disabled; then run pvesm set "$storage" --disable 0; fi
    exit
fi

if test "$entry" = disabled; then fail "the storage $storage is disabled" 3; fi
if ! has_volume "$volume"; then
    create_volume
elif test "$entry" = missing; then
    fail "the storage $storage was removed, but $volume still exists" 3
fi
mount_volume
grow_volume

# A pool takes back only whole chunks, so `discard` misses those that were freed bit by bit. Not every pool can trim.
timeout 20 fstrim "$path" 2>&1 || true
