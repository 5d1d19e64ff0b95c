# shellcheck shell=bash
# Completes an installation, an upgrade or a rollback, and runs until that is done.
#
# Kubernetes replaces one pod and waits until it is ready, which it never is without a quorum. This script
# therefore replaces the outdated pods that are not ready either. It touches a pod that is ready only to turn
# the password off, because a new pod does not serve while an old one needs a password.
# After a failed scale-in, it also replaces the pods of forgotten nodes, so that rejoin.sh runs.

# Outlasts an election, and the time for which Kubernetes still shows its effect.
UNREADY_SECONDS=20
# Applies while a new pod is pending, which may be the fault of the new revision.
UNPROVEN_UNREADY_SECONDS=120
READY='"type":"Ready",[^}]*"status":"True"'
FORGOTTEN='has forgotten this node'
NO_PASSWORD='lacks the password'
declare -A unready_since

# A node that waits to found the cluster keeps the counts with which it started.
has_old_counts() {
    local counts
    is_empty "$1" &&
        counts=$(for name in initial-nodes shards; do node "$1" CONFIG GET cluster-$name | sed 1d; done) &&
        [ "$counts" != "$REPLICAS"$'\n'"$SHARDS" ]
}

# While the shrink job of a later change runs, such a node must stay out.
must_rejoin() {
    local job
    [[ -n $1 && $(probe "$1" /readyz) =~ $FORGOTTEN ]] &&
        job=$(api GET jobs "$NAME-shrink") && [ -z "$(field "$job" active)" ]
}

needs_restart() { has_old_counts "$1" || must_rejoin "$1"; }

# With auth.enabled=true, a missing password is a fault, which must not spread.
waits_for_open_peers() { [[ -z ${REDISCLI_AUTH_FILE:-} && -n $1 && $(probe "$1" /readyz) =~ $NO_PASSWORD ]]; }

# Sets `stuck` to the pods that need replacing, and `is_done`.
inspect() {
    local workload revision n pod uid can_start=yes limit=$UNREADY_SECONDS outdated=() is_opening=
    workload=$(api GET statefulsets "$NAME")
    # Helm does not delete the job of an upgrade that has failed.
    if [[ -n $workload && $(field "$workload" replicas) != "$REPLICAS" ]]; then
        echo "A later change has replaced this one"
        exit 0
    fi
    revision=$(field "$workload" updateRevision)
    stuck=() is_done=
    [ -n "$revision" ] || return 0
    [ "$(field "$workload" generation)" = "$(field "$workload" observedGeneration)" ] || return 0
    if [ "$(field "$workload" availableReplicas)" = "$REPLICAS" ]; then is_done=yes; fi
    # Kubernetes replaces the last pod first.
    for ((n = REPLICAS - 1; n >= 0; n--)); do
        pod=$(api GET pods "$NAME-$n")
        uid=$(field "$pod" uid)
        if [ "$(field "$pod" controller-revision-hash)" != "$revision" ]; then
            is_done=
            if [[ -n $pod && $pod != *'"deletionTimestamp":'* ]]; then outdated+=("$NAME-$n"); fi
        elif [[ $pod =~ $READY ]] || ! needs_restart "$(field "$pod" podIP)"; then
            # A revision that cannot start must not spread. Init containers do not count.
            case $pod in
                *'"containerStatuses":'*'"started":false'*) can_start= ;;
                *'"containerStatuses":'*) ;;
                *) limit=$UNPROVEN_UNREADY_SECONDS ;;
            esac
            if ! [[ $pod =~ $READY ]] && waits_for_open_peers "$(field "$pod" podIP)"; then is_opening=yes; fi
            continue
        fi
        if [[ $pod =~ $READY ]]; then
            unset "unready_since[$uid]"
        elif [[ -n $pod && $pod != *'"deletionTimestamp":'* ]]; then
            : "${unready_since[$uid]:=$SECONDS}"
            if ((SECONDS - ${unready_since[$uid]} >= limit)); then stuck+=("$NAME-$n"); fi
        fi
    done
    [ -z "$is_opening" ] || stuck=("${outdated[@]}")
    [ -n "$can_start" ] || stuck=()
}

# A new shard starts without slots.
fill_new_shards() {
    local host size
    host=$(field "$(api GET pods "$NAME-0")" podIP)
    size=$(node "$host" CLUSTER INFO | sed -n 's/^cluster_size://p')
    if [[ $host == *:* ]]; then host=[$host]; fi
    # shellcheck disable=SC2086 # The variable holds several arguments.
    ((size >= SHARDS)) ||
        aikv rebalance "$host:$NODE_PORT" ${REBALANCE_ARGS:-} ${TLS_ARGS:+--cacert ${TLS_ARGS#*--cacert }}
}

echo "Waiting until all $REPLICAS pods of $NAME are up to date and ready"
while inspect; [ -z "$is_done" ]; do
    for pod in "${stuck[@]}"; do
        echo "Replacing $pod, which is outdated or forgotten, and holds up the rollout"
        api DELETE pods "$pod" >/dev/null
    done
    sleep 5
done
if ((SHARDS > 1)); then fill_new_shards; fi
echo "All pods are up to date and ready"
