# shellcheck shell=bash
# `helm test`: checks the health of every node, and uses the Service like a client.

for ((n = 0; n < REPLICAS; n++)); do
    reason=$(probe "$NAME-$n.$NAME-nodes.$DOMAIN" /health) || fail "$NAME-$n is not healthy: $reason"
done
client() { call "$NAME.$DOMAIN" "$SERVICE_PORT" -c "$@"; }
key=aikv-helm-test:$RANDOM$RANDOM
if [ -n "${REDISCLI_AUTH_FILE:-}" ] && (unset REDISCLI_AUTH && client GET "$key" 2>/dev/null); then
    fail "the Service accepts clients without the password. Check ACL GETUSER default"
fi
state=$(client INFO replication | sed -n 's/^standby_state://p')
if [ -n "$state" ]; then
    client GET "$key" >/dev/null
    echo "All $REPLICAS nodes are healthy, and the Service can read. The standby's state is $state"
    exit 0
fi
client SET "$key" written NX EX 60
if [ -n "${READERS:-}" ] && [ "$(call "$READERS.$DOMAIN" "$SERVICE_PORT" GET "$key")" != written ]; then
    fail "the key $key cannot be read through $READERS. Look for a closed reader port in aikv status"
fi
[ "$(client GETDEL "$key")" = written ] || fail "the key $key was written, but cannot be read"
echo "All $REPLICAS nodes are healthy, and the Service can write and read"
