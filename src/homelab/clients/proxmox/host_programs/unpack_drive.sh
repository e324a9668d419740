# Unpacks one drive of a Proxmox backup into a scratch image, and prints its progress. It runs in bash, as a systemd
# unit on a Proxmox host. When it exits, systemd ends whatever it has started.
#
# Arguments: IMAGE SIZE_BYTES STORAGE RESERVE_KIB DRIVE BACKUP [STREAM | REPOSITORY NAMESPACE FINGERPRINT]
# STREAM is the shell command that prints an archive of another host, and the last three are for Proxmox Backup Server.
# The exit code is 28 if STORAGE may have no more than RESERVE_KIB free.
set -eu -o pipefail
trap 'exit 143' HUP INT TERM # to systemd, a death by these signals is a success
umask 077
image=$1 size_bytes=$2 storage=$3 reserve_kib=$4 drive=drive-$5 backup=$6
stream='' repository=''
case $# in
    7) stream=$7 ;;
    9) repository=$7 namespace=$8 fingerprint=$9 ;;
esac
secrets=/etc/pve/priv/storage/${backup%%:*}

# Both programs skip blocks of zeros, so the image has to be new.
create_image() {
    case $image in
        /dev/*) test -b "$image" || udevadm wait --timeout=60 "$image" ;;
        *) (set -o noclobber && : >"$image") && truncate -s "$size_bytes" "$image" ;;
    esac
}

print_archive() {
    if test -n "$stream"; then exec sh -c "$stream"; fi
    archive=$(pvesm path "$backup")
    case $archive in
        *.zst) zstd -dc "$archive" ;;
        *.gz) gzip -dc "$archive" ;;
        *.lzo) lzop -dc "$archive" ;;
        *) cat "$archive" ;;
    esac
}

unpack_archive() {
    # A thin pool does not count what is still in the page cache.
    cache=$(if test -b "$image"; then echo cache=none:; fi)
    printf 'format=raw:%s0:%s=%s\n' "$cache" "$drive" "$image" >"$RUNTIME_DIRECTORY/map"
    extract=(vma extract -v -d "$drive" -r "$RUNTIME_DIRECTORY/map" - "$RUNTIME_DIRECTORY/vm")

    # vma fails with a signal. Keep its own message, and drop bash's report of that signal.
    { print_archive 2>&3 | "${extract[@]}" 2>&3; } 3>&2 2>/dev/null
}

# Source: restore_proxmox_backup_archive in PVE/QemuServer.pm. The password and the key stay on the host.
unpack_snapshot() {
    options=(--verbose --format raw --skip-zero --repository "$repository")
    if test -n "$namespace"; then options+=(--ns "$namespace"); fi
    if test -e "$secrets.enc"; then options+=(--keyfile "$secrets.enc"); fi
    if test -n "$fingerprint"; then export PBS_FINGERPRINT=$fingerprint; fi
    PBS_PASSWORD=$(head -n 1 "$secrets.pw")
    export PBS_PASSWORD
    pbs-restore "${options[@]}" "${backup#*:backup/}" "$drive.img.fidx" "$image" 2>&1 | while read -r line; do
        case $line in
            progress*) echo "$line" ;;
            *) echo "$line" >&2 ;;
        esac
    done
}

# The sixth column of `pvesm status` is the free space in KiB. A storage that takes over two seconds to answer is shown
# as inactive and without any, so only the fifth such answer in a row ends the work.
watch_room() {
    misses=0
    while read -r _ _ state _ _ free_kib _ < <(timeout 30 pvesm status --storage "$storage" | tail -n 1); do
        if test "$state" = active; then
            test "$free_kib" -gt "$reserve_kib" || break
            misses=0
        else
            misses=$((misses + 1))
            test "$misses" -lt 5 || break
        fi
        sleep 2
    done
    exit 28
}

create_image
watch_room &
if test -n "$repository"; then unpack_snapshot; else unpack_archive; fi &
wait -n
