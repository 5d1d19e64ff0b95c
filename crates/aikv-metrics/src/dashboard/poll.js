// Polls `/data` once per second, and draws the header.
let lastPollMs = 0;

function setState(css, text) {
  const element = document.getElementById("state");
  setText(element, text);
  element.className = css;
}

function drawHeader(data) {
  const isPrimary = data.cluster ? info.raft_role === "leader" : info.role !== "slave";
  const parts = [data.hostname, "port " + info.tcp_port, roleName(isPrimary ? "primary" : "replica"),
    +info.service_port && `service port ${info.service_port} ${info.service_state}`,
    "version " + info.aikv_version, "up " + uptime(+info.uptime_in_seconds),
    "times in " + timeZone(data.timestamp_ms)];
  document.title = `${data.hostname}:${info.tcp_port} · AiKv`;
  setText(document.getElementById("about"), parts.filter(Boolean).join(" · "));
  const scope = document.getElementById("scope");
  scope.hidden = !data.cluster;
  setText(scope, `Figures of this node only: ${data.hostname}, port ${info.tcp_port}`);
  const warningCount = data.warnings.length;
  if (data.unhealthy_reason) setState("bad", data.unhealthy_reason);
  else if (warningCount) setState("warning", "ready, with " + plural(warningCount, "warning"));
  else setState("good", "ready");
}

function drawWarnings(warnings) {
  const card = document.getElementById("warnings"), content = document.createElement("div");
  card.hidden = !warnings.length;
  addElement("h2", content, "Warnings", "is-warning");
  for (const { kind, text } of warnings) addElement("small", addElement("p", content, text + "."), kind);
  redraw(card, content);
}

/** A flush can be intended, so it is a notice and not a warning, which would raise an alert. */
function drawFlush(data) {
  const card = document.getElementById("flush"), content = document.createElement("div");
  const flushMs = 1000 * (info.recent_flush_time ?? 0), { text, command } = undoAdvice(data);
  card.hidden = !flushMs;
  const flush = +info.recent_flush_db < 0 ? "FLUSHALL" : "FLUSHDB of database " + info.recent_flush_db;
  const keys = plural(+info.recent_flush_keys, "key");
  addElement("h2", content, `${flush} deleted ${keys} at ${timeOfDay(flushMs)}`);
  addElement("p", content, text);
  if (command) addElement("code", content, command);
  redraw(card, content);
}

/** Returns the body of `/data`, or throws an error whose message suits the status badge. */
async function fetchData() {
  const options = { cache: "no-store", signal: AbortSignal.timeout(5000) };
  let response, body;
  try {
    // `origin` omits the credentials of the page's URL, which `fetch` would reject.
    response = await fetch(new URL("data?since=" + lastPollMs, location.origin + location.pathname), options);
    body = await response.text();
  } catch {
    throw new Error("disconnected: the server is unreachable"
      + (lastPollMs ? `, showing data from ${timeOfDay(lastPollMs)}` : ""));
  }
  if (!response.ok) throw new Error(body.trim().slice(0, 200) || "HTTP status " + response.status);
  return JSON.parse(body);
}

async function poll() {
  const main = document.querySelector("main");
  try {
    const data = await fetchData();
    info = data.info;
    rows.push(...data.rows.map(row => Object.fromEntries(data.columns.map((name, i) => [name, row[i]]))));
    rows = rows.filter(r => r.timestamp_ms > data.timestamp_ms - HISTORY_MS);
    lastPollMs = data.timestamp_ms;
    drawHeader(data);
    drawFlush(data);
    drawWarnings(data.warnings);
    drawCluster(data.cluster);
    drawPlots();
    drawTables(data);
    main.classList.remove("stale");
  } catch (error) {
    setState("bad", error.message);
    main.classList.add("stale");
  }
  setTimeout(poll, 1000);
}

poll();
