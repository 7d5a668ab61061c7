// Applies the server's updates to the page, and adds local times, tooltips and keyboard shortcuts.
"use strict";

const root = document.documentElement;
// The server sends an event every five seconds.
const SILENCE_MAX_MS = 12000;
const RETRY_MS = 1000;
const TYPING_PAUSE_MS = 250;
const CLOCK = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
const DATE = { month: "short", day: "numeric" };
const TIME_FORMATS = {
  hour: new Intl.DateTimeFormat([], CLOCK),
  day: new Intl.DateTimeFormat([], CLOCK),
  week: new Intl.DateTimeFormat([], DATE),
  tooltip: new Intl.DateTimeFormat([], { weekday: "short", ...DATE, ...CLOCK }),
  log: { format: (date) => localTime(date).replace("T", " ") },
};

let stream;
let timer;
let typingTimer;
let parts = [];
let isGoingTo = false;
// The step of a chart that the tooltip describes.
let pointedStep = 0;

// This runs before the first paint, so the page never flashes in the other theme.
if (localStorage.theme) root.dataset.theme = localStorage.theme;

// Returns YYYY-MM-DDTHH:MM:SS in the browser's time zone.
function localTime(date) {
  return new Date(date - date.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

function showLocalTimes(parent) {
  for (const time of parent.querySelectorAll("time[data-format]")) {
    const date = new Date(time.dateTime);
    if (!isNaN(date)) time.textContent = TIME_FORMATS[time.dataset.format].format(date);
  }
  for (const zone of parent.querySelectorAll("[data-zone]")) {
    zone.textContent = `Times are in ${TIME_FORMATS.hour.resolvedOptions().timeZone}`;
  }
}

function parse(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  showLocalTimes(template.content);
  return template.content;
}

// Changes only what differs, which keeps the focus, the scroll position and selected text.
function updateChildren(current, wanted) {
  const olds = [...current.childNodes];
  const news = [...wanted.childNodes];
  news.forEach((node, index) => (olds[index] ? update(olds[index], node) : current.append(node)));
  olds.slice(news.length).forEach((node) => node.remove());
}

function update(current, wanted) {
  if (current.nodeName !== wanted.nodeName || current.id !== wanted.id) {
    current.replaceWith(wanted);
  } else if (current.nodeType !== Node.ELEMENT_NODE) {
    if (current.nodeValue !== wanted.nodeValue) current.nodeValue = wanted.nodeValue;
  } else if (!("keep" in current.dataset) && !current.isEqualNode(wanted)) {
    for (const name of new Set([...current.getAttributeNames(), ...wanted.getAttributeNames()])) {
      // The user decides whether a section is open.
      if (name === "open") continue;
      if (wanted.hasAttribute(name)) current.setAttribute(name, wanted.getAttribute(name));
      else current.removeAttribute(name);
    }
    if (current.type === "checkbox") current.checked = wanted.checked;
    updateChildren(current, wanted);
  }
}

function showPage(message) {
  if (message.version !== root.dataset.version) return location.reload();
  parts = message.parts.map((part, index) => part ?? parts[index]);
  updateChildren(document.getElementById("app"), parse(parts.join("<!--part-->")));
}

function showLines(html) {
  const log = document.getElementById("log");
  if (!log) return;
  const isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40;
  const batch = parse(html);
  const earlier = batch.querySelector(".earlier");
  const chosen = batch.querySelector(".chosen");

  for (const line of batch.querySelectorAll(".line")) {
    // The services of a stack send their lines independently.
    let previous = log.lastElementChild;
    while (previous?.dataset.time > line.dataset.time) previous = previous.previousElementSibling;
    if (previous) previous.after(line);
    else log.prepend(line);
  }

  if (earlier) {
    // The link leads to all lines before those that the server tells the page to keep.
    const first = [...log.querySelectorAll(".line:not(.remark)")].at(-earlier.dataset.kept);
    while (first?.previousSibling) first.previousSibling.remove();
    log.prepend(earlier);
  }

  log.classList.add("ready");
  if (chosen) chosen.scrollIntoView({ block: "center" });
  else if (isAtEnd) log.scrollTop = log.scrollHeight;
}

function setConnected(isConnected) {
  root.classList.toggle("disconnected", !isConnected);
  document.getElementById("connection").hidden = isConnected;
}

function fail() {
  disconnect();
  setConnected(false);
  timer = setTimeout(connect, RETRY_MS);
}

function disconnect() {
  stream?.close();
  clearTimeout(timer);
}

function connect() {
  disconnect();
  // Browsers allow only six connections to one server, and a hidden tab would cost CPU time for nothing.
  if (!("live" in root.dataset) || document.hidden) return;

  stream = new EventSource("/live" + location.pathname + location.search);
  timer = setTimeout(fail, SILENCE_MAX_MS);
  stream.onerror = fail;
  stream.onopen = () => {
    const log = document.getElementById("log");
    log?.replaceChildren();
    log?.classList.remove("ready");
  };

  const listen = (name, show) =>
    stream.addEventListener(name, (event) => {
      clearTimeout(timer);
      timer = setTimeout(fail, SILENCE_MAX_MS);
      setConnected(true);
      show(JSON.parse(event.data));
    });
  listen("page", showPage);
  listen("lines", showLines);
  listen("reload", () => {
    disconnect();
    location.reload();
  });
}

// Clears the fields of the log filter that contradict the field that has changed.
function resetOthers(field) {
  const others = { of: ["task"], last: ["since", "until"], since: ["last"], until: ["last"] };
  for (const name of others[field.name] ?? []) field.form.elements[name].value = "";
}

function applyFilter(form) {
  const fields = new FormData(form);
  for (const input of form.querySelectorAll("[type=datetime-local]")) {
    // The result is null for an incomplete date.
    fields.set(input.name, new Date(input.value).toJSON() ?? "");
  }

  const query = new URLSearchParams([...fields].filter(([, value]) => value)).toString();
  history.replaceState(null, "", location.pathname + (query && "?" + query));
  connect();
}

function stepAt(plot, x) {
  const box = plot.getBoundingClientRect();
  return Math.floor(((x - box.left) / box.width) * plot.viewBox.baseVal.width);
}

function startOfStep(plot, step) {
  return new Date(Number(plot.dataset.start) + step * plot.dataset.step);
}

function element(name, className, ...children) {
  const created = Object.assign(document.createElement(name), { className });
  created.append(...children);
  return created;
}

function showTooltip(plot, step) {
  const steps = plot.viewBox.baseVal.width;
  pointedStep = Math.max(0, Math.min(step, steps - 1));

  const tooltip = document.getElementById("tooltip");
  tooltip.replaceChildren(element("small", "", TIME_FORMATS.tooltip.format(startOfStep(plot, pointedStep))));
  for (const line of plot.querySelectorAll("[data-values]")) {
    const value = element("b", "", line.dataset.values.split("|")[pointedStep] || "No data");
    tooltip.append(element("p", "", element("i", line.getAttribute("class")), line.dataset.name, value));
  }
  const mark = plot.querySelector(`[data-at="${pointedStep}"]`);
  if (mark) tooltip.append(element("p", "", element("i", "deployment"), mark.dataset.text));
  if (plot.closest("[data-logs]")) tooltip.append(element("small", "hint", "Click for the logs of this time"));

  const cursor = document.getElementById("cursor");
  cursor.hidden = tooltip.hidden = false;
  const box = plot.getBoundingClientRect();
  const x = box.left + (box.width * (pointedStep + 0.5)) / steps;
  const left = pointedStep < steps / 2 ? x + 12 : x - 12 - tooltip.offsetWidth;
  const visibleLeft = Math.max(4, Math.min(left, root.clientWidth - tooltip.offsetWidth - 4));
  const top = `${box.top + scrollY}px`;
  Object.assign(cursor.style, { left: `${x}px`, top, height: `${box.height}px` });
  Object.assign(tooltip.style, { left: `${visibleLeft}px`, top });
}

function hideTooltip() {
  for (const part of document.querySelectorAll("#cursor, #tooltip")) part.hidden = true;
}

function followPointer({ target, clientX }) {
  if (target.matches(".plot")) showTooltip(target, stepAt(target, clientX));
  else hideTooltip();
}

function openLogsOfChart(plot) {
  const of = plot.closest("[data-logs]")?.dataset.logs;
  const until = startOfStep(plot, pointedStep + 1).toISOString();
  if (of) location.href = "/logs?" + new URLSearchParams({ of, until });
}

function copy(button) {
  getSelection().selectAllChildren(button.previousElementSibling);
  // Pages without TLS have no clipboard access. The text is then at least selected.
  navigator.clipboard?.writeText(button.previousElementSibling.textContent).then(() => (button.textContent = "Copied"));
}

function switchTheme() {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = root.dataset.theme = isDark ? "light" : "dark";
}

document.addEventListener("input", ({ target }) => {
  if (!target.form?.matches("[data-filter]")) return;
  clearTimeout(typingTimer);
  resetOthers(target);
  const isTyped = target.matches("[type=search], [type=datetime-local]");
  if (isTyped) typingTimer = setTimeout(applyFilter, TYPING_PAUSE_MS, target.form);
  else applyFilter(target.form);
});

document.addEventListener("submit", (event) => {
  if (!event.target.matches("[data-filter]")) return;
  event.preventDefault();
  applyFilter(event.target);
});

document.addEventListener("pointermove", followPointer);
document.addEventListener("pointerdown", followPointer);
document.addEventListener("focusout", ({ relatedTarget }) => relatedTarget?.matches(".plot") || hideTooltip());
document.addEventListener("focusin", ({ target }) => {
  if (target.matches(".plot:focus-visible")) showTooltip(target, Infinity);
});

document.addEventListener("click", ({ target }) => {
  // On a touch screen, a tap only shows the tooltip.
  if (target.matches(".plot") && !matchMedia("(pointer: coarse)").matches) openLogsOfChart(target);
  if (target.matches("[data-menu]")) target.ariaExpanded = target.ariaExpanded !== "true";
  if (target.matches("[data-copy]")) copy(target);
  if (target.matches("[data-theme-switch]")) switchTheme();
});

document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") document.querySelector("[data-cancel]")?.click();
  if (event.key === "k" && (event.ctrlKey || event.metaKey)) {
    event.preventDefault();
    location.href = "/search";
  }
  if (event.target.matches(".plot")) {
    if (event.key === "ArrowLeft") showTooltip(event.target, pointedStep - 1);
    if (event.key === "ArrowRight") showTooltip(event.target, pointedStep + 1);
    if (event.key === "Enter") openLogsOfChart(event.target);
    if (event.key === "Escape") hideTooltip();
  }

  const isTyping = event.target.matches("input:not([type=checkbox], [type=radio]), select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;

  const search = document.querySelector("input[type=search]");
  if (isGoingTo) {
    document.querySelector(`[data-key="${CSS.escape(event.key)}"]`)?.click();
  } else if (event.key === "/") {
    event.preventDefault();
    if (search) search.select();
    else location.href = "/search";
  }
  isGoingTo = !isGoingTo && event.key === "g";
});

document.addEventListener("DOMContentLoaded", () => {
  showLocalTimes(document);
  for (const input of document.querySelectorAll("[data-initial]")) {
    if (input.dataset.initial) input.value = localTime(new Date(input.dataset.initial));
  }
  // `shoal dashboard` adds this fragment when it starts the browser itself.
  if (location.hash === "#open") document.querySelector("[data-welcome]")?.submit();
});

document.addEventListener("visibilitychange", connect);
addEventListener("pageshow", connect);
addEventListener("beforeunload", () => {
  // Leaving the page closes the stream, which must not look like a failure. The user may still cancel.
  disconnect();
  timer = setTimeout(connect, 3 * RETRY_MS);
});
