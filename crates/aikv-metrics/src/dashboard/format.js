// Formatting and DOM helpers. Text from the server enters the page only through `textContent`.
const formatScaled = (x, units, step) => {
  let i = 0;
  while (Math.abs(x) >= step * .9995 && i < units.length - 1) { x /= step; i++; }
  const digits = x >= 100 || Number.isInteger(x) ? 0 : x >= 10 ? 1 : 2;
  return x.toFixed(digits) + units[i];
};
const count = x => formatScaled(x, ["", "k", "M", "G"], 1000);
const bytes = x => formatScaled(x, [" B", " KiB", " MiB", " GiB", " TiB"], 1024);
const duration = us => formatScaled(us, [" µs", " ms", " s"], 1000);
const percent = x => (x >= 10 || x === 0 ? x.toFixed(0) : x.toFixed(1)) + "%";
const uptime = s => s < 120 ? s + " s" : s < 7200 ? Math.floor(s / 60) + " min"
  : s < 172800 ? Math.floor(s / 3600) + " h" : Math.floor(s / 86400) + " days";
const timeOfDay = ms => new Date(ms).toTimeString().slice(0, 8);
/** Returns the browser's zone, which `timeOfDay` uses, in the form "UTC+01:00". */
const timeZone = ms => new Date(ms).toTimeString().replace(/.*?GMT([+-]\d\d)(\d\d).*/, "UTC$1:$2");
/** Formats a Unix time in the way that `aikv restore --until` accepts. */
const utcTime = seconds => new Date(1000 * seconds).toISOString().replace(".000", "");
const rate = x => x >= 10 ? count(Math.round(x)) : String(Math.round(x * 10) / 10);
const shorten = (text, max) => text.length > max ? text.slice(0, max) + "…" : text;
const plural = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;

const addElement = (tag, parent, text, css) => {
  const element = document.createElement(tag);
  if (text !== undefined) element.textContent = text;
  if (css) element.className = css;
  parent.append(element);
  return element;
};

/** Updates `target` to equal `source`. Unchanged elements stay, so that a link keeps its focus. */
function patchChildren(target, source) {
  const wanted = [...source.childNodes];
  while (target.childNodes.length > wanted.length) target.lastChild.remove();
  wanted.forEach((node, i) => {
    const old = target.childNodes[i];
    if (!old) target.append(node);
    else if (old.cloneNode().isEqualNode(node.cloneNode())) patchChildren(old, node);
    else old.replaceWith(node);
  });
}

/** Like `patchChildren`, but waits while the user has selected text in `target`, whose rows could move. */
function redraw(target, source) {
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && target.contains(selection.anchorNode);
  target.classList.toggle("is-paused", isSelected);
  if (!isSelected) patchChildren(target, source);
}

/** Leaves an unchanged text alone, so that it stays selected. */
function setText(element, text = "") {
  if (element.textContent !== text) element.textContent = text;
}

/** Lets a tap open and close a card. On a phone, a closed card shows only its heading and its headline. */
function makeFoldable(card, head) {
  const button = addElement("button", head, undefined, "fold narrow");
  button.setAttribute("aria-label", "Details of " + head.firstChild.textContent);
  const setOpen = isOpen => {
    card.classList.toggle("is-closed", !isOpen);
    button.setAttribute("aria-expanded", isOpen);
  };
  button.addEventListener("click", () => setOpen(card.classList.contains("is-closed")));
  setOpen(false);
}

// The rows of the history and the INFO fields, which `poll` updates.
let rows = [], info = {};

const isHaMode = () => info.cluster_mode === "ha";
/** Returns a role in the words of `aikv status`. */
const roleName = role => info.raft_role && { primary: "leader", replica: "follower" }[role] || role;

