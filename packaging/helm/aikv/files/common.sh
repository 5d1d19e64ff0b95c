# shellcheck shell=bash
# The start of the scripts of the chart's jobs. They run in the server's image, which has no kubectl.
# Variables: NAME (the StatefulSet), NAMESPACE, REPLICAS, SHARDS, NODE_PORT, and TLS_ARGS for redis-cli.
set -euo pipefail

if [ -s "${REDISCLI_AUTH_FILE:-}" ]; then
    REDISCLI_AUTH=$(tr -d '\r\n' <"$REDISCLI_AUTH_FILE")
    export REDISCLI_AUTH
fi

fail() {
    echo "Error: $*" >&2
    exit 1
}

# Usage: call HOST PORT COMMAND... Fails after an error reply.
call() {
    # shellcheck disable=SC2086 # The variable holds several arguments.
    timeout 10 redis-cli -e ${TLS_ARGS:-} -h "$1" -p "$2" "${@:3}" | tr -d '\r'
}

# Usage: node HOST COMMAND...
node() { call "$1" "$NODE_PORT" "${@:2}"; }

# Succeeds if the node at this host responds, and has neither founded nor joined a cluster.
is_empty() { local info && info=$(node "$1" CLUSTER INFO 2>/dev/null) && [[ $info != *cluster_id:* ]]; }

# Usage: probe HOST PATH. Prints the reason if the health check fails.
probe() {
    local reply
    reply=$(timeout 5 bash -c "exec 3<>/dev/tcp/$1/8379; printf 'GET $2 HTTP/1.0\r\n\r\n' >&3; cat <&3" 2>&1)
    [[ $reply == HTTP/1.?\ 200* ]] || { echo "${reply##*$'\n'}" && false; }
}

# Usage: api METHOD RESOURCE NAME. Prints the object as JSON, or nothing if it does not exist. The server's
# certificate must come from the cluster's CA, and be valid for KUBERNETES_SERVICE_HOST.
api() {
    local account=/var/run/secrets/kubernetes.io/serviceaccount host=$KUBERNETES_SERVICE_HOST
    local group=api/v1 reply check=(-verify_hostname "$host")
    if [[ $host =~ :|^[0-9.]+$ ]]; then check=(-verify_ip "$host" -noservername); fi
    if [ "$2" = statefulsets ]; then group=apis/apps/v1; fi
    if [ "$2" = jobs ]; then group=apis/batch/v1; fi
    if [[ $host == *:* ]]; then host=[$host]; fi
    reply=$(printf '%s\r\n' "$1 /$group/namespaces/$NAMESPACE/$2/$3 HTTP/1.0" "Host: $host" \
        "Authorization: Bearer $(<$account/token)" '' |
        timeout 20 openssl s_client -quiet -verify_quiet -verify_return_error -no-CApath -no-CAstore \
            -CAfile $account/ca.crt "${check[@]}" -connect "$host:$KUBERNETES_SERVICE_PORT") || true
    case $reply in
        HTTP/1.?\ 2*) echo "${reply#*$'\r\n\r\n'}" ;;
        HTTP/1.?\ 404*) ;;
        *) fail "the Kubernetes API did not accept $*. Check the job's Role and network policies, or" \
            "set jobs.enabled=false. $(field "$reply" message)" ;;
    esac
}

# Usage: field JSON NAME. Prints the first string or number of that name, or nothing.
field() {
    if [[ $1 =~ \"$2\":\"?([^\",{}]+) ]]; then echo "${BASH_REMATCH[1]}"; fi
}

# Usage: find_nodes COUNT. Sets `hosts` and `ids`, by ordinal, for those of the first COUNT pods that respond.
# Counts the nodes that belong to a cluster in `members`.
find_nodes() {
    local n pod host id
    hosts=() ids=() members=0
    for ((n = 0; n < $1; n++)); do
        pod=$(api GET pods "$NAME-$n")
        host=$(field "$pod" podIP)
        if [ -n "$host" ] && id=$(node "$host" CLUSTER MYID); then
            hosts[n]=$host ids[n]=$id
            is_empty "$host" || ((++members))
        fi
    done
}

# Usage: retry SECONDS COMMAND...
retry() {
    local deadline=$((SECONDS + $1))
    until "${@:2}"; do
        ((SECONDS < deadline)) || return 1
        sleep 0.5
    done
}
