# shellcheck shell=bash
# Runs before an upgrade or a rollback. Takes the nodes out of the cluster whose pods Helm is about to remove.
# A failure stops Helm. The script can be repeated after any interruption.
# The volumes stay until cleanup.sh runs, because the change can still fail.

GUIDE='See "Scale" in docs/guides/kubernetes.md'

check_remaining_nodes() {
    local n reason shard
    for ((n = 0; n < REPLICAS; n++)); do
        reason="it does not respond, or rejects the password"
        if [ -z "${ids[n]:-}" ] || ! reason=$(probe "${hosts[n]}" /readyz); then
            fail "$NAME-$n is not ready ($reason). First repair the release with replicas=$current. $GUIDE"
        fi
    done
    # The fields are the ID, the address, the flags, the primary's ID and, from the ninth on, the slots.
    shard=$(node "${hosts[0]}" CLUSTER NODES | awk -v kept="${ids[*]:0:REPLICAS}" '
        index(kept, $1) { count[$4 == "-" ? $1 : $4]++ }
        NF > 8 { has_slots[$1] }
        END { for (id in has_slots) if (count[id] < 2) { print id; exit } }')
    [ -z "$shard" ] || fail "the shard of node $shard would keep fewer than two nodes. First empty it with" \
        "aikv rebalance --drain, or give it a remaining node with CLUSTER REPLICATE. $GUIDE"
}

is_down() { ! node "$1" PING >/dev/null 2>&1; }
is_out() { local groups && groups=$(node "${hosts[0]}" CLUSTER RAFT) && [[ $groups != *"$1"* ]]; }

forget() {
    echo "Removing node $1"
    if ! retry 60 node "${hosts[0]}" CLUSTER FORGET "$1" || ! retry 60 is_out "$1"; then
        fail "node $1 is still in the cluster. Check CLUSTER RAFT, and repeat the upgrade. $GUIDE"
    fi
}

# A stopping node leaves the Service, hands over leadership and drains its clients. Its pod then returns as a
# forgotten node, which is never ready.
stop_and_forget() {
    echo "Stopping $NAME-$1"
    api DELETE pods "$NAME-$1" >/dev/null
    retry 70 is_down "${hosts[$1]}" || fail "$NAME-$1 does not stop. Check its log, and repeat the upgrade"
    forget "${ids[$1]}"
}

remove_nodes() {
    local known id n
    known=$(node "${hosts[0]}" CLUSTER NODES | cut -d ' ' -f 1)
    # The nodes that are down go first, because each of them weakens the quorum.
    for id in $known; do
        [[ ${ids[*]} == *"$id"* ]] || forget "$id"
    done
    for ((n = current - 1; n >= REPLICAS; n--)); do
        if [[ -n ${ids[n]:-} && $known == *"${ids[n]}"* ]]; then stop_and_forget $n; fi
    done
}

has_surplus_node() { (($(node "${hosts[0]}" CLUSTER NODES | grep -c .) > REPLICAS)); }

# After a failed upgrade, Helm 3 cannot roll back to a revision whose job still exists.
api DELETE jobs "$ROLLOUT_JOB?propagationPolicy=Background" >/dev/null
workload=$(api GET statefulsets "$NAME")
current=$(field "$workload" replicas)
((${current:-0} > REPLICAS)) || exit 0
find_nodes "$current"
if ((${#ids[@]} > 0 && members == 0)); then
    echo "The cluster has not been founded yet, so there is no node to remove"
    exit 0
fi
check_remaining_nodes
remove_nodes
# A pending pod can take the place of one that was stopped, and join.
while ((${#ids[@]} < current || members < ${#ids[@]})) && retry 30 has_surplus_node; do
    find_nodes "$current"
    check_remaining_nodes
    remove_nodes
done
echo "The cluster has $REPLICAS nodes"
