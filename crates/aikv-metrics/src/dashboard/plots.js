// The plots.
// `unit` formats a value, `headline` returns [value, caption] for a row, and each series is [column, label].
// Optional: `log` selects a logarithmic axis, `limit` draws a line, and `minTop` is the lowest axis maximum.
// `relayNote` replaces `note` on a node that relays its clients to the leader.
// `advice` returns a sentence to show below the plot, or nothing.
// A plot with `needs` is hidden while that column is 0.
const PLOTS = [
  { title: "Throughput", unit: rate, headline: r => [rate(r.commands), "ops/s"],
    relayNote: "without relayed commands", series: [["commands", "commands"]] },
  { title: "Latency", unit: duration, log: true, note: "execution time, and mean wait",
    headline: latencyHeadline, advice: waitAdvice,
    series: [["p50_us", "p50"], ["p99_us", "p99"], ["p999_us", "p99.9"], ["durability_wait_us", "wait"]] },
  { title: "Errors", unit: rate, minTop: 1, headline: r => [rate(r.errors), "errors/s"],
    series: [["errors", "errors"], ["redirects", "redirects"], ["refusals", "refused"]] },
  { title: "Memory", unit: bytes, limit: () => maxmemory(),
    headline: r => maxmemory() ? [bytes(r.counted_bytes), "of " + bytes(maxmemory())]
      : [bytes(r.used_memory_bytes), "used"],
    series: [["counted_bytes", "counted"], ["used_memory_bytes", "used"], ["rss_bytes", "RSS"]] },
  { title: "Keys", unit: count, headline: r => [count(r.keys), "keys"],
    series: [["keys", "total"], ["keys_with_ttl", "with TTL"]] },
  { title: "Clients", unit: count, headline: r => [count(r.clients), "connected"],
    series: [["clients", "connected"], ["blocked_clients", "blocked"], ["relayed_clients", "relayed"]] },
  { title: "Hits and misses", unit: rate, note: "per second",
    headline: r => r.hits + r.misses ? [percent(100 * r.hits / (r.hits + r.misses)), "hit rate"]
      : ["–", "no reads"],
    series: [["hits", "hits"], ["misses", "misses"]] },
  { title: "Expired and evicted keys", unit: rate,
    headline: r => [rate(r.expired_keys + r.evicted_keys), "keys/s"],
    series: [["expired_keys", "expired"], ["evicted_keys", "evicted"]] },
  { title: "Network", unit: bytes, headline: r => [bytes(r.input_bytes + r.output_bytes), "per second"],
    relayNote: "with relayed traffic", series: [["input_bytes", "in"], ["output_bytes", "out"]] },
  { title: "CPU", unit: percent, minTop: 10, headline: r => [percent(r.cpu_percent), "of one core"],
    series: [["cpu_percent", "all threads"]] },
  { title: "Durability", unit: duration, log: true, note: "p99",
    headline: r => r.running_fsync_us > Math.max(r.fsync_p99_us, r.commit_p99_us)
      ? [duration(r.running_fsync_us), "in a running fsync"]
      : r.commit_p99_us ? [duration(r.commit_p99_us), "to commit"]
      : r.fsync_p99_us ? [duration(r.fsync_p99_us), "to fsync"] : ["–", "no fsyncs"],
    series: [["fsync_p99_us", "fsync"], ["commit_p99_us", "Raft commit"], ["running_fsync_us", "running"]] },
  { title: "Event loop", unit: duration, log: true, note: "all clients wait for it",
    headline: r => [duration(r.longest_iteration_us), "at most"],
    series: [["longest_iteration_us", "longest iteration"]] },
  { title: "Cold values", unit: bytes, needs: "cold_keys",
    headline: r => [bytes(r.cold_saved_bytes), `saved on ${count(r.cold_keys)} keys`],
    series: [["cold_saved_bytes", "saved"], ["cold_memory_bytes", "in RAM"]] },
  { title: "Disk tier", unit: bytes, needs: "tier_disk_bytes", limit: () => +info.tier_max_size,
    headline: r => [bytes(r.tier_disk_bytes), "of " + bytes(+info.tier_max_size)],
    series: [["tier_disk_bytes", "files"]] },
  { title: "Cold reads", unit: rate, needs: "cold_keys", note: "per second",
    headline: r => [rate(r.tier_reads), "from disk"],
    series: [["tier_reads", "disk"], ["thaws", "all"], ["tier_blocking_reads", "blocking"]] },
];
const COLORS = ["var(--series-1)", "var(--series-2)", "var(--series-3)", "var(--series-4)"];
const HISTORY_MS = 600e3;

/** The distance between two labels of the time axis, by the range of the plots. Both are in seconds. */
const TIME_STEPS = { 60: 20, 180: 60, 600: 180 };

let rangeSeconds = 180, hover = null;
const maxmemory = () => Number(info.maxmemory) || 0;

function latencyHeadline(r) {
  const wait = duration(r.durability_wait_us), cause = info.raft_role ? "the quorum" : "the disk";
  if (r.is_wait_dominant) return [wait, "waiting for " + cause];
  if (!r.p99_us) return ["–", "no commands"];
  return [duration(r.p99_us), r.durability_wait_us ? `p99, plus ${wait} for ${cause}` : "p99"];
}

function waitAdvice() {
  const options = info.durability_wait_options?.replace(",", " or ");
  return options && `This wait is most of the latency. For data that you can afford to lose, see ${options}.`;
}

const plots = PLOTS.map(plot => {
  const card = addElement("section", document.getElementById("plots"));
  plot.card = card;
  card.hidden = Boolean(plot.needs);
  const head = addElement("div", card, undefined, "head");
  addElement("h2", head, plot.title);
  plot.caption = addElement("small", head, plot.note || "");
  makeFoldable(card, head);
  plot.value = addElement("div", card, "–", "headline");
  plot.box = addElement("div", card, undefined, "plot");
  plot.box.innerHTML = '<svg viewBox="0 0 1000 100" preserveAspectRatio="none" role="img"></svg>';
  plot.svg = plot.box.firstChild;
  plot.svg.setAttribute("aria-label", plot.title);
  plot.legend = addElement("div", card, undefined, "legend");
  plot.values = plot.series.map(([, name], i) => {
    const item = addElement("span", plot.legend);
    addElement("i", item).style.background = COLORS[i];
    item.append(name + " ");
    return addElement("b", item);
  });
  plot.footnote = addElement("div", card, undefined, "note");
  plot.box.addEventListener("pointermove", event => {
    const box = plot.svg.getBoundingClientRect();
    hover = Math.min(1, (event.clientX - box.left) / box.width);
    drawPlots();
  });
  plot.box.addEventListener("pointerleave", () => { hover = null; drawPlots(); });
  return plot;
});

/** Rounds x up to 1, 2 or 5 times a power of ten. */
const roundUp = x => {
  const power = 10 ** Math.floor(Math.log10(x));
  return [1, 2, 5, 10].find(n => n * power >= x * .9999) * power;
};

/** Returns the vertical axis of a plot: `y` maps a value to percent from the top. */
function valueAxis(plot, values) {
  const highest = Math.max(...values, plot.minTop || 0);
  if (plot.log) {
    // The axis spans whole powers of ten, because latencies differ by orders of magnitude.
    const found = values.filter(v => v > 0);
    const from = Math.floor(Math.log10(Math.min(...found, 1e9)));
    const to = Math.max(Math.ceil(Math.log10(highest || 1)), from + 1);
    const y = v => 100 - (Math.log10(Math.max(v, 10 ** from)) - from) / (to - from) * 100;
    const powers = found.length ? Array.from({ length: to - from + 1 }, (_, i) => 10 ** (from + i)) : [];
    return { y, ticks: powers.filter((_, i) => i % Math.ceil((to - from) / 3) === 0) };
  }
  const limit = plot.limit && highest > plot.limit() * .5 ? plot.limit() : 0;
  const top = Math.max(highest, limit) * 1.04 || 1;
  const unit = plot.unit === bytes ? 1024 ** Math.floor(Math.log(top) / Math.log(1024)) : 1;
  const step = roundUp(top / unit / 2.5) * unit;
  const ticks = [step, 2 * step].filter(v => v <= top && (v >= 1 || plot.unit === percent));
  return { y: v => 100 - v / top * 100, ticks, limit };
}

/** Returns the horizontal axis: `x` maps a time to the range 0 to 1000, and the ticks are round times. */
function timeAxis(beginMs, endMs) {
  const x = ms => (ms - beginMs) / (endMs - beginMs) * 1000, stepMs = TIME_STEPS[rangeSeconds] * 1000;
  const ticks = [];
  for (let ms = Math.ceil(beginMs / stepMs) * stepMs; ms <= endMs; ms += stepMs) {
    // A label at an edge would leave the card or touch the labels of the other axis.
    if (x(ms) > 60 && x(ms) < 930) ticks.push(ms);
  }
  return { x, ticks, label: ms => stepMs < 60e3 ? timeOfDay(ms) : timeOfDay(ms).slice(0, 5) };
}

/** Returns the SVG of one series, with a gap where samples are missing, for example during a restart. */
function seriesMarkup(plot, index, shown, x, y) {
  const field = plot.series[index][0], color = COLORS[index], segments = [];
  let previousMs = null, areas = "", line = "";
  for (const r of shown) {
    if (plot.log && !r[field]) continue;
    if (previousMs === null || r.timestamp_ms - previousMs > 4000) segments.push([]);
    segments.at(-1).push([x(r.timestamp_ms).toFixed(1), y(r[field]).toFixed(1)]);
    previousMs = r.timestamp_ms;
  }
  for (const points of segments) {
    line += "M" + points.join("L") + (points.length === 1 ? "h6" : "");
    if (index === 0 && !plot.log) areas += `M${points[0][0]} 100L${points.join("L")}V100Z`;
  }
  return `<path class="area" style="fill:${color}" d="${areas}"/><path style="stroke:${color}" d="${line}"/>`;
}

function drawPlot(plot, shown, selected, time) {
  // Only the last series of a plot can be left out, so the others keep their colors.
  const fields = plot.series.map(([field]) => field)
    .filter(field => field !== "relayed_clients" || info.service_state);
  const { y, ticks, limit } = valueAxis(plot, shown.flatMap(r => fields.map(field => r[field])));
  const horizontal = (at, css = "") => `<line class="${css}" x1="0" x2="1000" y1="${at}" y2="${at}"/>`;
  const vertical = (at, css = "") => `<line class="${css}" x1="${at}" x2="${at}" y1="0" y2="104"/>`;
  const failovers = shown.filter(r => r.has_new_primary).map(r => r.timestamp_ms);
  plot.svg.innerHTML = [
    ...ticks.map(v => horizontal(y(v))), horizontal(100), limit ? horizontal(y(limit), "limit") : "",
    ...time.ticks.map(ms => vertical(time.x(ms))),
    ...fields.map((_, i) => seriesMarkup(plot, i, shown, time.x, y)).reverse(),
    ...failovers.map(ms => vertical(time.x(ms), "failover")),
    hover === null ? "" : vertical(time.x(selected.timestamp_ms), "cursor"),
  ].join("");
  plot.box.querySelectorAll("span, time").forEach(tick => tick.remove());
  for (const v of ticks) addElement("span", plot.box, plot.unit(v)).style.top = y(v) + "%";
  for (const ms of time.ticks) {
    addElement("time", plot.box, time.label(ms)).style.left =
      `calc((100% - var(--gutter)) * ${time.x(ms) / 1000})`;
  }
  const [headline, caption] = plot.headline(selected);
  plot.value.textContent = headline;
  addElement("small", plot.value, caption);
  plot.values.forEach((element, i) => {
    const value = selected[fields[i]];
    element.parentNode.hidden = !fields[i];
    element.textContent = !fields[i] || plot.log && !value ? "–" : plot.unit(value);
  });
  setText(plot.footnote, plot.advice?.());
  const note = plot === plots[0] && failovers.length
    ? `┆ new ${roleName("primary")} at ${timeOfDay(failovers.at(-1))}`
    : info.service_state === "relaying" && plot.relayNote || plot.note || "";
  plot.caption.textContent = hover === null ? note : timeOfDay(selected.timestamp_ms);
}

function drawPlots() {
  if (!rows.length) return;
  const endMs = rows.at(-1).timestamp_ms, beginMs = endMs - rangeSeconds * 1000;
  const shown = rows.filter(r => r.timestamp_ms >= beginMs);
  const selectedMs = beginMs + (hover ?? 1) * (endMs - beginMs);
  const distance = r => Math.abs(r.timestamp_ms - selectedMs);
  const selected = shown.reduce((best, r) => distance(r) < distance(best) ? r : best);
  const time = timeAxis(beginMs, endMs);
  for (const plot of plots) {
    plot.card.hidden = Boolean(plot.needs) && !rows.some(r => r[plot.needs]);
    drawPlot(plot, shown, selected, time);
  }
}

const rangeButtons = document.querySelectorAll("nav button");
function setRange(seconds) {
  rangeSeconds = seconds;
  rangeButtons.forEach(button => button.setAttribute("aria-pressed", +button.dataset.seconds === seconds));
  drawPlots();
}
rangeButtons.forEach(button => button.addEventListener("click", () => setRange(+button.dataset.seconds)));
setRange(rangeSeconds);

