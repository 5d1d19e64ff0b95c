#!/bin/bash
# Runs the container's command. The server runs as UID 999 if the container starts as root. Other programs run
# unchanged. Compose files for the official Redis image refer to this script by name.
set -eu

case ${1:-} in
    '' | -* | *.toml) set -- aikv "$@" ;;
    *.conf) set -- redis-server "$@" ;;
esac
case ${1##*/} in
    aikv) set -- aikv-server "${@:2}" ;;
    redis-server | valkey-server) ;;
    *) exec "$@" ;;
esac

# These tools leave the data directory alone, and reject the server's options in REDIS_ARGS.
for argument; do
    case ${argument%%=*} in
        --backup | --list-backups | --import | --rebalance | --check-aof | --check-rdb | --help | --version)
            exec aikv "${@:2}" ;;
    esac
done

# A container without the capability to switch users stays root.
as_server=(setpriv --reuid 999 --regid 999 --clear-groups --no-new-privs)
if [ "$EUID" != 0 ] || [ -n "${SKIP_DROP_PRIVS:-}" ] || ! "${as_server[@]}" true 2>/dev/null; then
    exec "$@"
fi

# A bind mount may hold unrelated files, which keep their owner. A failure is not fatal, because a file can be
# mounted read-only, and the server reports the files that it cannot use.
if [ "$PWD" != / ] && [ -z "${SKIP_FIX_PERMS:-}" ]; then
    find . -xdev -regextype egrep ! -user 999 \
        -regex '\.(/(appendonlydir|cluster|kept-[^/]*)(/.*)?|/\.?aikv[^/]*|/[^/]*\.(rdb|aof|acl|log)[^/]*)?' \
        -exec chown -h 999:999 {} + || true
fi
exec "${as_server[@]}" "$@"
