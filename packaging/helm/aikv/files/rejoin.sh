# shellcheck shell=bash
# Runs before the server of each new pod. A node that the cluster has forgotten cannot join again, and never
# resets itself. Its files are moved aside, so that the pod joins as a new node.
set -euo pipefail

cd /data
[ -e cluster/forgotten ] || exit 0
kept=kept-$(date +%s)
mkdir -m 700 "$kept"
# The directory with the marker is moved last, so that the next attempt completes an interrupted one.
find . -mindepth 1 -maxdepth 1 ! -name 'kept-*' ! -name lost+found ! -name cluster -exec mv -t "$kept" {} +
mv cluster "$kept"
echo "The cluster has forgotten this volume's node. Its files are now in /data/$kept, which you can delete"
