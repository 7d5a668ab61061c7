// Applies the server's updates to the page, and adds keyboard shortcuts. All markup comes from the server.
"use strict";

const root = document.documentElement;
// The server sends an event every five seconds.
const SILENCE_MAX_MS = 12000;
const RETRY_MS = 1000;
const TYPING_PAUSE_MS = 250;
const LOG_LINES_MAX = 3000;

let stream;
let timer;
let typingTimer;
let parts = [];
let isGoingTo = false;

// This runs before the first paint, so the page never flashes in the other theme.
if (localStorage.theme) root.dataset.theme = localStorage.theme;

function parse(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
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

  for (const line of [...parse(html).children]) {
    const time = line.dataset.time;
    let previous = log.lastElementChild;
    if (time) {
      line.firstChild.textContent = new Date(time).toTimeString().slice(0, 8);
      line.firstChild.title = time;
      // The services of a stack send their lines independently.
      while (previous?.dataset.time > time) previous = previous.previousElementSibling;
    }
    if (previous) previous.after(line);
    else log.prepend(line);
  }

  for (let extra = log.childElementCount - LOG_LINES_MAX; extra > 0; extra--) log.firstChild.remove();
  log.classList.add("ready");
  if (isAtEnd) log.scrollTop = log.scrollHeight;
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

function applyFilter(form) {
  const query = new URLSearchParams([...new FormData(form)].filter(([, value]) => value)).toString();
  history.replaceState(null, "", location.pathname + (query && "?" + query));
  connect();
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
  if (target.type === "search") typingTimer = setTimeout(applyFilter, TYPING_PAUSE_MS, target.form);
  else applyFilter(target.form);
});

document.addEventListener("click", ({ target }) => {
  if (target.matches("[data-copy]")) copy(target);
  if (target.matches("[data-theme-switch]")) switchTheme();
});

document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") document.querySelector("[data-cancel]")?.click();
  const isTyping = event.target.matches("input:not([type=checkbox]), select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;

  const search = document.querySelector("input[type=search]");
  if (isGoingTo) {
    document.querySelector(`[data-key="${CSS.escape(event.key)}"]`)?.click();
  } else if (event.key === "/" && search) {
    event.preventDefault();
    search.select();
  }
  isGoingTo = !isGoingTo && event.key === "g";
});

document.addEventListener("visibilitychange", connect);
addEventListener("pageshow", connect);
addEventListener("beforeunload", () => {
  // Leaving the page closes the stream, which must not look like a failure. The user may still cancel.
  disconnect();
  timer = setTimeout(connect, 3 * RETRY_MS);
});
