// Shared by all pages: API requests, element creation, the header and text formatting.

const POLL_TIMEOUT_MS = 30000;

// The error of a request without an answer from the portal. It may have been carried out.
export class NoAnswer extends Error {}

// Throws an Error with the answer's *status*, or NoAnswer.
export async function ask(path, { method = "GET", body, signal } = {}) {
  const raw = body instanceof Blob || body === undefined;
  let answer;
  let found;
  try {
    answer = await fetch(`/api/${path}`, { method, signal, body: raw ? body : JSON.stringify(body) });
    const binary = answer.headers.get("content-type") === "application/octet-stream";
    found = binary ? await answer.arrayBuffer() : await answer.json();
  } catch (error) {
    if (error.name === "AbortError") throw error;
  }
  if (answer?.status === 401) location.assign(`/login?${new URLSearchParams({ next: location.pathname + location.search })}`);
  if (answer?.ok && found) return found;
  if (found?.error) throw Object.assign(new Error(found.error), { status: answer.status });
  if (body instanceof File && !answer) throw new NoAnswer("The upload failed: if the file has changed, choose it again");
  throw new NoAnswer(method === "GET" ? "The portal cannot be reached" : "The portal did not confirm this: check the connection, and try again");
}

// For a Poller, whose updates would end with a request that hangs.
export const poll = (path) => ask(path, { signal: AbortSignal.timeout(POLL_TIMEOUT_MS) });

export const post = (path, body = {}) => ask(path, { method: "POST", body });

// Text is never set as HTML, because camera names are untrusted.
export function make(tag, fields = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(fields)) {
    if (name === "on") for (const [event, done] of Object.entries(value)) made.addEventListener(event, done);
    else if (name === "text") made.textContent = value;
    else if (name in made && typeof value !== "string") made[name] = value;
    else made.setAttribute(name === "className" ? "class" : name, value);
  }
  made.append(...children.filter((child) => child !== null && child !== undefined));
  return made;
}

export const byId = (id) => document.getElementById(id);

export function fill(select, values) {
  select.append(...values.map(([value, text]) => make("option", { value: String(value), text })));
}

// Asks before an action that cannot be undone, and returns whether the user agreed.
export function confirmed(question, consequences, action = "Delete") {
  const buttons = make("form", { method: "dialog", className: "row" },
    make("button", { text: "Cancel", autofocus: true }), make("button", { className: "main danger", value: "yes", text: action }));
  const dialog = make("dialog", { id: "confirm", role: "alertdialog", "aria-label": question },
    make("div", { className: "inside" }, make("h2", { text: question }), make("p", { text: consequences }), buttons));
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      document.body.append(byId("told")); // tell() may have moved it into the dialog
      dialog.remove();
      resolve(dialog.returnValue === "yes");
    });
  });
}

export const title = (name) => name.replaceAll("_", " ").replace(/^./, (letter) => letter.toUpperCase());

const whole = new Intl.NumberFormat("en");
const few = new Intl.NumberFormat("en", { maximumFractionDigits: 3 });
export const number = (value) => (Number.isInteger(value) ? whole : few).format(value);
export const cameras = (count) => `${number(count)} camera${count === 1 ? "" : "s"}`;
export const dollars = (value) => `$${value.toFixed(value < 1 && value > 0 ? 3 : 2)}`;
export const clock = (seconds) => (seconds ? new Date(seconds * 1000).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" }) : "");

export function duration(seconds) {
  const units = [["day", 86400], ["hour", 3600], ["minute", 60], ["second", 1]];
  const [name, size] = units.find(([, length]) => seconds >= length) ?? units[3];
  const count = Math.round((seconds / size) * 10) / 10;
  return `${count} ${name}${count === 1 ? "" : "s"}`;
}

export function tell(words, bad = false) {
  const box = byId("told");
  // What is outside of an open dialog lies behind it.
  (document.querySelector("dialog[open]") ?? document.body).append(box);
  box.textContent = words;
  box.className = bad ? "bad" : "";
  box.hidden = false;
  clearTimeout(tell.timer);
  tell.timer = setTimeout(() => { box.hidden = true; }, bad ? 12000 : 5000);
}

// Wraps an event handler so that its errors are displayed.
export const trying = (work) => async (event) => {
  event?.preventDefault?.();
  const button = event?.submitter ?? event?.currentTarget;
  const focused = button === document.activeElement;
  if (button?.tagName === "BUTTON") button.disabled = true;
  try {
    await work(event);
  } catch (error) {
    if (error.name !== "AbortError") tell(error.message, true);
  } finally {
    if (button?.tagName === "BUTTON") button.disabled = false;
    if (focused && document.activeElement === document.body) button.focus(); // disabling it took the focus
  }
};

export async function begin() {
  const portal = await poll("portal");
  const order = ["viewer", "runner", "author", "admin"];
  portal.may = (role) => order.indexOf(portal.user.role) >= order.indexOf(role);
  const here = location.pathname.split("/")[1];
  for (const link of document.querySelectorAll("header nav a")) {
    if (link.getAttribute("href") === `/${here}`) link.setAttribute("aria-current", "page");
  }
  byId("demo").hidden = !portal.demo;
  byId("confirm-tags").hidden = !portal.doubtful_tags.length || here === "settings";
  return portal;
}

// A slow camera must not occupy the browser's few connections: at most three images load at once, and only
// visible ones.
const waiting = new Set();
let loading = 0;
const seen = new IntersectionObserver((entries) => {
  for (const { target, isIntersecting } of entries) {
    if (isIntersecting) waiting.add(target);
    else waiting.delete(target);
  }
  next();
});

function next() {
  for (const image of waiting) {
    if (loading >= 3) return;
    waiting.delete(image);
    if (!image.isConnected) continue;
    seen.unobserve(image);
    loading += 1;
    const done = (shown) => () => {
      loading -= 1;
      image.parentElement?.classList.toggle("dark", !shown);
      next();
    };
    image.addEventListener("load", done(true), { once: true });
    image.addEventListener("error", done(false), { once: true });
    image.src = image.dataset.src;
  }
}

export function picture(source, alt) {
  const image = make("img", { alt });
  image.dataset.src = source;
  seen.observe(image);
  return image;
}
