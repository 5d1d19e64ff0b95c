// The tables. Each column is [label, CSS classes]; the class `wide` hides a column on a phone. A cell is a
// string or {text, detail, share, css}, where `detail` is a second line and `share` is the width of a bar in
// percent. A table without an `empty` text is hidden while it has no rows.

/** Returns the text in a quoted INFO subfield. Binary data keeps its escapes, as in `printable` in Rust. */
const unquote = quoted => {
  const escaped = quoted.slice(1, -1);
  const toUri = (match, hex, literal) => hex ? "%" + hex : literal ?? (match === "%" ? "%25" : "%00");
  try {
    const text = decodeURIComponent(escaped.replace(/\\x(..)|\\(["\\])|\\.|%/g, toUri));
    return /\p{Cc}/u.test(text) ? escaped : text;
  } catch { return escaped; }
};

/** Parses an INFO value such as `db=0,key="a"`. The quoted key comes last and may contain commas. */
const subfields = text => {
  const found = {}, at = text.indexOf("key=");
  for (const part of (at < 0 ? text : text.slice(0, at)).split(",")) {
    const i = part.indexOf("=");
    if (i > 0) found[part.slice(0, i)] = part.slice(i + 1);
  }
  if (at >= 0) found.key = unquote(text.slice(at + 4));
  return found;
};
const numbered = name => Object.keys(info)
  .filter(k => k.startsWith(name) && /^\d+$/.test(k.slice(name.length))).map(k => subfields(info[k]));
const keyLabel = key => (key.db === "0" ? "" : "db" + key.db + " ") + key.key;
/** Returns the INFO fields that start with `prefix`, each with its subfields and the rest of its name. */
const prefixed = prefix => Object.keys(info).filter(k => k.startsWith(prefix))
  .map(k => ({ ...subfields(info[k]), name: k.slice(prefix.length) }));

// Counters of the last two snapshots, by name.
let counters = { values: new Map() }, previousCounters = counters;

function updateCounters(data) {
  // Two polls may return the same snapshot.
  if (data.timestamp_ms === counters.timestampMs) return;
  previousCounters = counters;
  counters = { timestampMs: data.timestamp_ms, values: new Map([
    ...prefixed("cmdstat_").flatMap(c => [["calls " + c.name, +c.calls], ["usec " + c.name, +c.usec]]),
    ...prefixed("errorstat_").map(error => ["error " + error.name, +error.count]),
    ...numbered("index").map(index => ["index " + index.db + index.name, +index.uses]),
    ...(data.clients || []).map(client => ["client " + client.id, client.commands]),
  ]) };
}

/** Returns the increase of a counter per second. */
function rateOf(name) {
  const increase = counters.values.get(name) - (previousCounters.values.get(name) ?? 0);
  return Math.max(0, increase * 1000 / (counters.timestampMs - previousCounters.timestampMs)) || 0;
}

function commandRows() {
  // Nodes send CLUSTER INVITE to each other.
  const commands = prefixed("cmdstat_").filter(c => c.name !== "cluster|invite")
    .map(c => ({ ...c, recentUs: rateOf("usec " + c.name) }));
  const totalUs = commands.reduce((sum, c) => sum + c.recentUs, 0);
  commands.sort((a, b) => b.recentUs - a.recentUs || b.usec - a.usec);
  return commands.slice(0, 10).map(c => {
    const { p50, p99 } = subfields(info["latency_percentiles_usec_" + c.name] || "");
    const share = totalUs ? 100 * c.recentUs / totalUs : 0;
    return [{ text: c.name.replace("|", " "), share }, rate(rateOf("calls " + c.name)),
      p50 ? duration(+p50) : "–", p99 ? duration(+p99) : "–", percent(share)];
  });
}

function errorRows() {
  const errors = prefixed("errorstat_").map(error => ({ ...error, recent: rateOf("error " + error.name) }));
  errors.sort((a, b) => b.recent - a.recent || b.count - a.count);
  return errors.slice(0, 10).map(error => [
    { text: error.name, detail: error.name === "BUSYKEY" && "An undo causes one for each key that it skips" },
    rate(error.recent), count(+error.count)]);
}

function waitRows() {
  const now = { ...subfields(info.waiting_requests_by_cause), durability: info.held_replies };
  const totals = subfields(info.total_waits_by_cause), totalUs = subfields(info.total_wait_usec_by_cause);
  const causes = Object.keys(totals).filter(cause => +totals[cause] || +now[cause]);
  causes.sort((a, b) => now[b] - now[a] || totalUs[b] - totalUs[a]);
  return causes.map(cause => [cause, count(+now[cause]), count(+totals[cause]), duration(+totalUs[cause])]);
}

function clientRow(client) {
  const { name, address, user, library } = client.identity || {}, counter = "client " + client.id;
  const detail = [name && address, user !== "default" && user, library, client.state];
  return [{ text: name || address || "id " + client.id, detail: detail.filter(Boolean).join(" · ") },
    (client.last_command || "–").replace("|", " "),
    previousCounters.values.has(counter) ? rate(rateOf(counter)) : "–",
    uptime(client.idle_s), bytes(client.memory_bytes)];
}

function indexRows(data) {
  if (!data.show_keys && +info.search_number_of_indexes) {
    return [[`total of ${info.search_number_of_indexes}`, count(+info.search_total_num_docs_in_indexes), "–",
      bytes(+info.search_used_memory_indexes)]];
  }
  const indexes = numbered("index").sort((a, b) => b.bytes - a.bytes);
  return indexes.slice(0, 20).map(index => {
    const detail = [index.indexed < 1 && `${percent(100 * index.indexed)} scanned`,
      +index.failures && plural(+index.failures, "indexing failure"),
      index.failed && `last in ${unquote(index.failed)}: ${unquote(index.reason)}`];
    const text = keyLabel({ db: index.db, key: unquote(index.name) });
    const counter = "index " + index.db + index.name;
    return [{ text, detail: detail.filter(Boolean).join(" · "), share: 100 * index.bytes / indexes[0].bytes },
      count(+index.docs), previousCounters.values.has(counter) ? rate(rateOf(counter)) : "–",
      bytes(+index.bytes)];
  });
}

const warningCss = (data, kind) => data.warnings.some(warning => warning.kind === kind) && "is-warning";

/** Returns {text, command}: how to get back the keys of the last flush. */
function undoAdvice(data) {
  if (info.standby_source) return { text: "This cluster is a copy. Undo the flush on its source." };
  if (!data.cluster && info.role === "slave") return { text: "Undo the flush on the primary." };
  if (!data.undo_target) return { text: "No log of this server has the keys. They need a backup." };
  const restored = +info.keys_restored_since_flush, isShard = data.cluster && !isHaMode();
  const text = [restored && `An undo or a RESTORE has since written ${plural(restored, "key")}.`,
    `To get ${isShard ? "this shard's" : "the"} keys back, run this on ${data.hostname},`,
    "with the password or the certificates that clients need:"].filter(Boolean).join(" ");
  return { text, command: `aikv undo ${data.undo_target}${isShard ? " --one-shard" : ""}` };
}

function persistenceRows(data) {
  const failed = { text: "failed; see the server log", css: "is-bad" };
  const ago = uptime(Math.max(0, Math.round(data.timestamp_ms / 1000 - info.rdb_last_save_time)));
  const save = info.rdb_bgsave_in_progress === "1" ? `running, ${percent(+info.current_fork_perc)} done`
    : info.rdb_last_bgsave_status === "err" ? failed
    : data.cluster ? { text: ago + " ago", detail: "RDB file, Raft snapshot, backup or start" }
    : +info.rdb_saves ? ago + " ago" : "none since the start";
  const found = data.cluster ? [
    ["Raft log", info.raft_disk_stalled === "1" ? { text: "the disk is full or hangs", css: "is-bad" }
      : +info.raft_halted_index ? { text: `cannot apply entry ${info.raft_halted_index}`, css: "is-bad" }
      : "on disk"],
    ["Raft snapshots", +info.raft_snapshots_failed
      ? { text: `${info.raft_snapshots_saved} saved, ${info.raft_snapshots_failed} failed`,
        css: "is-warning" }
      : info.raft_snapshots_saved + " saved"],
  ] : info.aof_enabled !== "1" ? [["AOF", "off"]] : [
    ["AOF", info.aof_last_write_status === "err" ? failed : bytes(+info.aof_current_size || 0)],
    ["AOF rewrite", info.aof_rewrite_in_progress === "1" ? "running"
      : info.aof_last_bgrewrite_status === "err" ? failed : info.aof_rewrites + " since the start"],
  ];
  if (info.loading === "1") found.unshift(["Loading", percent(+info.loading_loaded_perc || 0) + " done"]);
  const backupAge = +info.last_backup_age_seconds;
  const backup = backupAge < 0 ? "none recorded"
    : { text: uptime(backupAge) + " ago", css: warningCss(data, "backup_overdue") };
  const oldest = +info.oldest_recoverable_time;
  const recoverable = oldest ? utcTime(oldest) : "no history";
  const advice = undoAdvice(data), flushTime = +info.last_flush_time;
  const flush = !flushTime && !data.undo_target ? "none known" : {
    text: flushTime ? utcTime(flushTime) : "before the start", detail: advice.text, command: advice.command };
  return [["Durability", data.durability], ...found,
    ["Last save", save], ["Changes since", count(+info.rdb_changes_since_last_save)],
    ["Last backup", backup], ["Recoverable since", recoverable], ["Last flush", flush]];
}

function resourceRows(data) {
  const residentPercent = 100 * info.used_memory_rss / info.process_memory_limit;
  const [part, partBytes] = Object.entries(subfields(info.mem_uncovered)).sort((a, b) => b[1] - a[1])[0];
  const resident = `${bytes(+info.used_memory_rss)}, ${percent(residentPercent)} of the limit`;
  return [
    ["Memory limit", bytes(+info.process_memory_limit)],
    ["Resident (RSS)", { text: resident, css: warningCss(data, "memory_near_limit") }],
    ["Outside maxmemory", `largest part: ${part.replace("_", " ")}, ${bytes(+partBytes)}`],
    ["Data directory", !info.data_dir_total_bytes ? "–" : { css: warningCss(data, "disk_filling"),
      text: `${bytes(+info.data_dir_free_bytes)} free of ${bytes(+info.data_dir_total_bytes)}` }],
  ];
}

/** Returns the rows of a table of `data.memory`. A bar is the row's share of the memory of all keys. */
function usageRows(table, label) {
  if (!table) return [];
  const parts = table.rows.map(row => ({ ...row.usage, cell: label(row.group) }));
  if (table.other.keys) parts.push({ ...table.other, cell: { text: "other", css: "is-remainder" } });
  const total = parts.reduce((sum, part) => sum + part.bytes, 0);
  return parts.map(part => [{ ...part.cell, share: 100 * part.bytes / total }, count(part.keys),
    bytes(part.bytes), { text: percent(100 * part.persistent_bytes / part.bytes),
      title: bytes(part.persistent_bytes) + " in keys without a TTL" }]);
}
const prefixLabel = ({ db, prefix }) =>
  ({ text: keyLabel({ db: String(db), key: prefix || "no prefix" }), css: !prefix && "is-remainder" });
const scanAge = data => data.memory ? `scan ended ${uptime(data.memory.age_s)} ago` : "";
const coldNote = data =>
  (data.is_compressing || +info.cold_keys) && "A cold value counts with its uncompressed size.";
const USAGE_COLUMNS = [["Keys", "number"], ["Memory", "number"], ["No TTL", "number"]];

/** Readable names for the replies of TYPE. */
const TYPE_NAMES = { "zset": "sorted set", "ReJSON-RL": "JSON", "TSDB-TYPE": "time series",
  "vectorset": "vector set", "MBbloom--": "Bloom filter", "MBbloomCF": "cuckoo filter", "TopK-TYPE": "top-k",
  "CMSk-TYPE": "count-min sketch", "TDIS-TYPE": "t-digest", "trietype0": "suggestions" };

const FACTS = [["", "label"], ["", "text"]];
const TABLES = [
  { id: "hosts", title: "Connections by host", note: "while near maxclients",
    columns: [["Host", "key"], ["Connections", "number"]],
    rows: data => data.hosts.map(({ host, connections }) =>
      [{ text: host, share: 100 * connections / info.connected_clients }, count(connections)]) },
  { id: "persistence", title: "Persistence", columns: FACTS, rows: persistenceRows },
  { id: "resources", title: "Resources", note: "of the machine or container", columns: FACTS,
    rows: resourceRows },
  { id: "relay", title: "Relay", note: "the leader lists these clients and their commands", columns: FACTS,
    rows: () => info.service_state !== "relaying" ? [] : [
      ["Clients", `${info.relay_connections} now, ${count(+info.relay_connections_total)} since the start`],
      ["Traffic", `${bytes(+info.relay_input_bytes)} in, ${bytes(+info.relay_output_bytes)} out`],
      ["Refused", count(+info.relay_connections_refused)],
    ] },
  { id: "errors", title: "Error replies", note: "by error code", empty: "No errors so far.",
    columns: [["Code", "key"], ["Per second", "number"], ["Total", "number"]], rows: errorRows },
  { id: "waits", title: "Waiting requests", note: "by cause", rows: waitRows,
    columns: [["Cause", "key"], ["Now", "number"], ["Total", "number"], ["Time waited", "number"]] },
  { id: "replicas", title: "Replicas", note: "replication lag",
    columns: [["Address", "key"], ["State", "word"], ["Lag", "number"], ["Delay", "number"]],
    rows: data => data.cluster ? [] : numbered("slave").map(r =>
      [r.ip + ":" + r.port, r.state, bytes(+r.lagbytes || 0), duration(1000 * (r.lagms || 0))]) },
  { id: "primary", title: "Primary", columns: FACTS,
    rows: data => data.cluster || info.role !== "slave" ? [] : [
      ["Address", info.master_host + ":" + info.master_port],
      ["Link", info.master_link_status],
      ["Last I/O", info.master_last_io_seconds_ago < 0 ? "–" : info.master_last_io_seconds_ago + " s ago"],
      ...(info.master_sync_in_progress === "1" ? [["Full resync", (info.master_sync_perc || 0) + "%"]] : []),
    ] },
  { id: "standby", title: "Standby", note: "this cluster is a read-only copy", columns: FACTS,
    rows: data => !info.standby_source ? [] : [
      ["Source", info.standby_source],
      ["State", { text: info.standby_state || "see the leader", css: warningCss(data, "standby_stopped") }],
      ["Age of the copy", { css: warningCss(data, "standby_behind"),
        text: !info.standby_state ? "see the leader" : info.standby_copy_age_ms < 0 ? "no complete copy"
          : info.standby_copy_age_ms === "unknown" ? "unknown"
          : uptime(Math.round(info.standby_copy_age_ms / 1000)) }],
    ] },
  { id: "commands", title: "Top commands", note: "by execution time", empty: "No commands executed yet.",
    columns: [["Command", "key"], ["Calls/s", "number"], ["p50", "number wide"], ["p99", "number"],
      ["Time", "number"]],
    rows: commandRows },
  { id: "hot-keys", title: "Hot keys", note: "sampled recently", empty: "No key was sampled often.",
    hiddenText: "key names", columns: [["Key", "key"], ["Accesses", "number"]],
    rows: () => numbered("hotkey")
      .map(k => [{ text: keyLabel(k), share: +k.percent }, percent(+k.percent)]) },
  { id: "databases", title: "Memory by database", note: scanAge, footnote: coldNote,
    columns: [["Database", "key"], ...USAGE_COLUMNS],
    rows: data => usageRows(data.memory?.databases, ({ db }) => ({ text: "db" + db })) },
  { id: "prefixes", title: "Memory by key prefix", note: scanAge, hiddenText: "key prefixes",
    footnote: coldNote,
    empty: data => data.memory ? "The last scan found no keys." : "The first scan has not ended yet.",
    columns: [["Prefix (* is an ID)", "key"], ...USAGE_COLUMNS],
    rows: data => usageRows(data.memory?.prefixes, prefixLabel) },
  { id: "big-keys", title: "Big keys", note: "background scan", empty: "No key over 1 KiB found so far.",
    hiddenText: "key names", footnote: coldNote,
    columns: [["Key", "key"], ["Type", "word wide"], ["Length", "number"], ["Memory", "number"]],
    rows: () => {
      const keys = numbered("bigkey"), largest = Math.max(...keys.map(k => +k.bytes));
      return keys.map(k =>
        [{ text: keyLabel(k), share: 100 * k.bytes / largest }, TYPE_NAMES[k.type] || k.type,
          k.len ? count(+k.len) : "–", bytes(+k.bytes)]);
    } },
  { id: "indexes", title: "Search indexes", note: "largest first, up to 20", hiddenText: "index names",
    columns: [["Index", "key"], ["Documents", "number"], ["Calls/s", "number wide"], ["Memory", "number"]],
    rows: indexRows },
  { id: "clients", title: "Client list", note: "largest and most active, up to 20",
    empty: data => data.clients ? "No clients are served by this server." : "Collecting…",
    hiddenText: "client names and addresses",
    columns: [["Client", "key"], ["Last command", "word wide"], ["Calls/s", "number"],
      ["Idle", "number wide"], ["Memory", "number"]],
    rows: data => (data.clients || []).map(clientRow) },
  { id: "slow-log", title: "Slow log", note: "newest first",
    empty: "No command exceeded slowlog-log-slower-than.",
    columns: [["Time", "word"], ["Duration", "number"], ["Command", "key"]],
    rows: data => data.slowlog.slice(0, 12).map(entry => {
      const title = entry.args.join(" ") + (entry.client && "\nfrom " + entry.client);
      // The first argument is usually the key, and the later ones are values.
      const text = shorten(entry.args.map((arg, i) => i < 2 ? arg : shorten(arg, 16)).join(" "), 120);
      return [timeOfDay(entry.timestamp_s * 1000), duration(entry.duration_us), { text, title }];
    }) },
];
for (const table of TABLES) {
  table.card = addElement("section", document.getElementById("tables"));
  table.card.id = table.id;
  table.card.hidden = true;
  const head = addElement("div", table.card, undefined, "head");
  addElement("h2", head, table.title);
  table.noteElement = addElement("small", head);
  makeFoldable(table.card, head);
  table.body = addElement("div", table.card);
}

/** Appends a table to `parent`, and returns the elements of its rows without the header. */
function addTable(parent, columns, cellRows) {
  const table = addElement("table", parent);
  if (columns[0][0]) {
    const head = addElement("tr", table);
    for (const [name, css] of columns) addElement("th", head, name, css);
  }
  return cellRows.map(cells => {
    const row = addElement("tr", table);
    cells.forEach((value, i) => {
      const cell = typeof value === "object" ? value : { text: value };
      const element = addElement("td", row, cell.text, columns[i][1]);
      if (cell.css) element.classList.add(cell.css);
      if (cell.title) element.title = cell.title;
      if (cell.detail) addElement("small", element, cell.detail);
      if (cell.command) addElement("code", element, cell.command);
      if (cell.share === undefined) return;
      element.classList.add("bar");
      element.style.setProperty("--share", cell.share + "%");
    });
    return row;
  });
}

function drawTables(data) {
  updateCounters(data);
  const textOf = text => typeof text === "function" ? text(data) : text;
  for (const table of TABLES) {
    const found = table.rows(data);
    table.card.hidden = !found.length && !table.empty;
    setText(table.noteElement, textOf(table.note));
    const content = document.createElement("div"), footnote = textOf(table.footnote);
    if (found.length) addTable(content, table.columns, found);
    if (!data.show_keys && table.hiddenText) {
      addElement("p", content, `Set metrics-password to show ${table.hiddenText}.`, "note");
    } else if (!found.length) {
      addElement("p", content, textOf(table.empty), "note");
    }
    if (footnote) addElement("p", content, footnote, "note");
    redraw(table.body, content);
  }
}
