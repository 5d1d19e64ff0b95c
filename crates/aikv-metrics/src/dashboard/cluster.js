// The cluster view: one table for each shard.
const MEMBER_COLUMNS = [["Node", "key"], ["Role", "word"], ["Zone", "text wide"], ["State", "word"],
  ["Lag", "number wide"]];
const SLOT_RANGES_SHOWN = 4;

const isLoopback = host => /^(127\.|\[?::1\]?$|localhost$)/.test(host);

/** Returns the URL of a node's dashboard, or null if this browser cannot reach it. */
function dashboardUrl(member, myHost) {
  if (!member.dashboard) return null;
  const { ip, port } = member.dashboard;
  const isSameHost = member.host === myHost || isLoopback(member.host);
  if (isLoopback(ip) && !(isSameHost && isLoopback(location.hostname))) return null;
  // The browser may know this host by another address than the nodes do.
  const isWildcard = ip === "0.0.0.0" || ip === "::";
  const host = !isWildcard ? ip : isSameHost ? location.hostname : member.host;
  return `http://${host.includes(":") && !host.startsWith("[") ? `[${host}]` : host}:${port}/`;
}

function slotSummary(ranges) {
  if (!ranges.length) return "no slots";
  const total = ranges.reduce((sum, [first, last]) => sum + last - first + 1, 0);
  const shown = ranges.slice(0, SLOT_RANGES_SHOWN).map(([a, b]) => a === b ? a : `${a}–${b}`);
  return `${plural(total, "slot")}: ${shown.join(", ")}${ranges.length > shown.length ? ", …" : ""}`;
}

/** Returns the state of a Raft group as {text, css}. */
function quorumSummary(group) {
  const voters = `${group.voters_available} of ${plural(group.voters, "voter")}, quorum ${group.quorum}`;
  if (group.waiting_for) return { text: "waiting for " + group.waiting_for, css: "is-bad" };
  if (!group.has_leader) return { text: "no leader · " + voters, css: "is-bad" };
  const spare = group.failures_tolerated;
  return { text: `${voters} · tolerates ${spare ? plural(spare, "failure") : "no failure"}`,
    css: spare ? "is-good" : "is-warning" };
}

/** Returns the lag of a member as text, or an empty string if it is unknown or the member is the primary. */
function lagText({ role, lag_entries: lag }) {
  return role === "primary" || lag === null ? "" : count(lag) + (lag === 1 ? " entry" : " entries");
}

function memberCells(member) {
  const stateCss = { online: "is-good", loading: "is-warning", recovering: "is-warning" }[member.state];
  return ["", { text: roleName(member.role), css: member.role }, member.zone || "–",
    { text: member.state, css: stateCss || "is-bad" }, lagText(member) || "–"];
}

function drawNodeName(cell, member, myHost) {
  const url = member.is_myself ? null : dashboardUrl(member, myHost);
  const name = addElement(url ? "a" : "span", cell, member.hostname || member.address);
  if (member.hostname) addElement("small", cell, member.address);
  name.title = "Node " + member.node_id;
  if (url) name.href = url;
  if (member.zone) addElement("small", cell, member.zone, "narrow");
  if (member.is_myself) addElement("small", cell, "this node");
  else if (!url && member.dashboard) addElement("small", cell, "local port " + member.dashboard.port);
}

function drawShard(parent, shard, myHost) {
  const box = addElement("div", parent, undefined, "shard");
  const head = addElement("div", box, undefined, "head"), quorum = quorumSummary(shard);
  const title = addElement("h3", head, isHaMode() ? "All databases" : "Shard " + shard.id);
  addElement("small", title, `${isHaMode() ? "" : slotSummary(shard.slots) + " · "}term ${shard.term}`);
  addElement("span", head, quorum.text, quorum.css);
  addTable(box, MEMBER_COLUMNS, shard.members.map(memberCells)).forEach((row, i) => {
    const member = shard.members[i], [nameCell, , , stateCell] = row.cells;
    row.dataset.node = member.address;
    drawNodeName(nameCell, member, myHost);
    if (lagText(member)) addElement("small", stateCell, "lag " + lagText(member), "narrow");
  });
}

function drawCluster(cluster) {
  const card = document.getElementById("cluster"), content = document.createElement("div");
  card.hidden = !cluster?.metadata;
  if (card.hidden) return;
  const nodes = cluster.metadata.members, myHost = nodes.find(node => node.is_myself)?.host;
  // A node that has yet to join the data of an HA cluster has an empty shard of its own.
  const shards = cluster.shards.filter(shard => shard.slots.length || !isHaMode());
  const head = addElement("div", content, undefined, "head");
  addElement("h2", head, "Cluster");
  const size = isHaMode() ? "HA mode" : plural(shards.length, "shard");
  addElement("small", head, `${plural(nodes.length, "node")} · ${size}`);
  for (const shard of shards) drawShard(content, shard, myHost);
  const notes = [`Metadata group: ${quorumSummary(cluster.metadata).text}.`];
  const listed = new Set(shards.flatMap(shard => shard.members.map(member => member.node_id)));
  const joining = nodes.filter(node => !listed.has(node.node_id)).map(node => node.address);
  if (joining.length) notes.push(`Without data so far: ${joining.join(", ")}.`);
  if (cluster.critical_domains.length) {
    notes.push(`The loss of ${cluster.critical_domains.join(" or ")} would cause an outage.`);
  }
  addElement("p", content, notes.join(" "), "note");
  redraw(card, content);
}
