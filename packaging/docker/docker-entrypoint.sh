#!/bin/bash
# Runs the container's command. The server runs as UID 999 if the container starts as root. Other programs run
# unchanged. Compose files for the official Redis image refer to this script by name.
set -eu

case ${1:-} in
    '' | -* | *.conf) set -- redis-server "$@" ;;
    *.toml) set -- aikv "$@" ;;
esac
case ${1##*/} in
    aikv) set -- aikv-server "${@:2}" ;;
esac

# As in the official images, files are private unless the container has chosen another mask.
if [ "$(umask)" = 0022 ]; then
    umask 0077
fi

is_restore=
if [ "${1##*/}" = aikv-server ]; then
    case ${2:-}:${3:-} in
        # These commands take the server's options, so aikv-server appends REDIS_ARGS. After `--`, even --user is
        # the server's.
        restore:* | check:config)
            [[ " $* " != *' --to'[\ =]* && " $* " != *' -'[hp]* ]] || exec aikv "${@:2}"
            [ "$2" != restore ] || is_restore=yes
            [[ " $* " == *' -- '* ]] || set -- "$@" -- ;;
        status:* | backup:* | backups:* | inspect:* | history:* | undo:* | erase:* | delete:* | import:* | switchover:* | rebalance:* | check:* | help:*)
            exec aikv "${@:2}" ;;
    esac
fi
case ${1##*/}:${2:-} in
    *-server:--help | *-server:--version) exec aikv "$2" ;;
esac

has_data() { [ -e "$1/dump.rdb" ] || [ -e "$1/appendonlydir" ] || [ -e "$1/cluster" ]; }

# A tmpfs or a read-only mount cannot keep data.
is_volume() { grep -E "^([^ ]+ ){4}$1 rw" /proc/self/mountinfo | grep -qvE ' - (tmpfs|ramfs) '; }

# Other images keep their data elsewhere. In /data, it would be lost with the container.
for mount in /bitnami/{redis,valkey}{/data,} /bitnami /var/lib/{redis,valkey}{/data,}; do
    if [ "$PWD" != /data ] || ! is_volume "$mount"; then
        continue
    fi
    case $mount in
        /bitnami) directory=$(compgen -G '/bitnami/valkey/data' || echo /bitnami/redis/data) ;;
        /bitnami/*) directory=${mount%/data}/data ;;
        *) directory=$mount ;;
    esac
    if has_data /data && has_data "$directory"; then
        echo "Error: both /data and $directory have data files. Mount only one of the two volumes." >&2
        exit 1
    elif has_data /data; then
        echo "Warning: the data is in /data, and not in the volume at $mount. Mount the volume at /data." >&2
        break
    fi
    echo "Keeping the data in $directory, because $mount is mounted" >&2
    (umask 0022 && mkdir -p "$directory")
    cd "$directory"
    if [[ $mount == /bitnami* ]]; then
        export AIKV_DEFAULT_APPENDONLY=${AIKV_DEFAULT_APPENDONLY:-yes}
    fi
done

case ${1##*/} in
    aikv-server | redis-server | valkey-server) ;;
    *) exec "$@" ;;
esac

# A restore runs as the same user as a backup, whose files are private. The next start takes over the result.
if [ "$is_restore" ]; then
    # The server confirms any other directory by its data files, which the service may have named differently.
    if [ -z "$(find . -type f ! -name '.*' -print -quit)" ]; then
        export AIKV_DEFAULT_DIR=${AIKV_DEFAULT_DIR:-$PWD}
    fi
    exec "$@"
fi

# A container without the capability to switch users stays root.
as_server=(setpriv --reuid 999 --regid 999 --clear-groups --no-new-privs)
if [ "$EUID" != 0 ] || [ -n "${SKIP_DROP_PRIVS:-}" ] || ! "${as_server[@]}" true 2>/dev/null; then
    exec "$@"
fi

# A bind mount may hold unrelated files, which keep their owner. A failure is not fatal, because a file can be
# mounted read-only, and the server reports the files that it cannot use.
if [ "$PWD" != / ] && [ -z "${SKIP_FIX_PERMS:-}" ]; then
    find . -xdev -regextype egrep ! -user 999 \
        -regex '\.(/(appendonlydir(-[^/]*)?|cluster|history/[0-9]{13}|kept-[^/]*)(/.*)?|/history|/\.?aikv[^/]*|/[^/]*\.(rdb|aof|acl|log)[^/]*)?' \
        -exec chown -h 999:999 {} + || true
fi
exec "${as_server[@]}" "$@"
