# shellcheck shell=bash
# Runs after an upgrade or a rollback has succeeded. Deletes the volumes of the nodes that have left.

keep() {
    echo "Keeping the volumes from data-$NAME-$REPLICAS on, because $1"
    exit 0
}

# Pods that were removed without the shrink job are still members, and may have the only copy of a shard.
has_no_other_nodes() {
    local known id
    find_nodes "$REPLICAS"
    ((members > 0)) || keep "no node of a cluster responds"
    ((members == REPLICAS)) && known=$(node "${hosts[0]}" CLUSTER NODES | cut -d ' ' -f 1) || return
    for id in $known; do
        [[ ${ids[*]} == *"$id"* ]] || return
    done
}

for ((end = REPLICAS; end < REPLICAS + 100; end++)); do
    claim=$(api GET persistentvolumeclaims "data-$NAME-$end")
    [ -n "$claim" ] || break
done
((end > REPLICAS)) || exit 0
retry 90 has_no_other_nodes || keep "the cluster has other nodes than the $REPLICAS pods, or a pod is down"
# In this order, an interruption leaves no gap that would hide a claim from the next run.
for ((n = end - 1; n >= REPLICAS; n--)); do
    echo "Deleting data-$NAME-$n"
    api DELETE persistentvolumeclaims "data-$NAME-$n" >/dev/null
done
