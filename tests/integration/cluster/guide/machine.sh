# Makes a shell act like one on a machine of the guides. machines.rs sets these variables:
# NAME, IP, ROOT (the machine's file system), and DEFAULT_PORT (which stands for 6379).

redis-cli() {
    local format=--no-raw # as on a terminal
    if [ -p /dev/stdout ]; then format=--raw; fi
    command redis-cli $format -h "$IP" -p "$DEFAULT_PORT" "$@"
}

# The ports are free only once the process is gone, or a zombie without other threads. A listing of the threads
# would not do, because it can skip some while others exit.
is_running() {
    [ -e "$ROOT/$1.pid" ] || return
    awk '$1 == "State:" && $2 !~ /[ZX]/ || $1 == "Threads:" && $2 > 1 { runs = 1 } END { exit !runs }' \
        "/proc/$(<"$ROOT/$1.pid")/status" 2>/dev/null
}

exec_unit() {
    set -a
    # The machines share a kernel, so a server cannot detect its name and address.
    AIKV_CLUSTER_ANNOUNCE_HOSTNAME=$NAME AIKV_CLUSTER_ANNOUNCE_IP=$IP AIKV_BIND_SOURCE_ADDR=$IP
    AIKV_REPL_DISKLESS_SYNC_DELAY=0
    if [ -e "$ROOT/$1.env" ]; then . "$ROOT/$1.env"; fi
    cd "$ROOT"
    case $1 in
    redis-server) exec "$REDIS" etc/redis/redis.conf --bind-source-addr "$IP" ;;
    redis-sentinel) exec "$REDIS" etc/redis/sentinel.conf --sentinel --bind-source-addr "$IP" ;;
    *) exec aikv --config "$ROOT/etc/aikv/config.toml" ;;
    esac
}

# Returns when the server is ready, as with Type=notify.
start_unit() {
    local log=$ROOT/var/log/aikv/$1.log
    if is_running "$1"; then return; fi
    : >"$log"
    (exec_unit "$1" >>"$log" 2>&1 & echo $! >"$ROOT/$1.pid")
    until grep -qE 'Ready to accept|\+monitor' "$log"; do
        is_running "$1" || return
        sleep 0.05
    done
}

# stop_unit UNIT SIGNAL
stop_unit() {
    if is_running "$1"; then kill -"$2" "$(<"$ROOT/$1.pid")"; fi
    while is_running "$1"; do sleep 0.05; done
}

systemctl() {
    local action=$1 unit
    shift
    while [[ $1 = --* || $1 = KILL ]]; do
        action+=" $1"
        shift
    done
    for unit; do
        case $action in
        start | 'enable --now') start_unit "$unit" ;;
        stop | 'disable --now') stop_unit "$unit" TERM ;;
        restart) stop_unit "$unit" TERM && start_unit "$unit" ;;
        reload) kill -HUP "$(<"$ROOT/$unit.pid")" ;;
        # Restart=on-failure
        'kill --signal KILL') stop_unit "$unit" KILL && start_unit "$unit" ;;
        *) false ;;
        esac || return
    done
}
