// The settings page: camera lists, scripts, the map's tiles, accounts, owners and the user's API token.

import { ask, begin, byId, cameras, confirmed, make, number, poll, post, tell, title, trying } from "/page/common.js";
import { hideAdminOptions, setUpImport } from "/page/import.js";
import { Poller } from "/shared/polling.js";
import { keepingPlace } from "/shared/user_work.js";

const NO_CAMERA_LIMIT = 1000000;
const OPENSTREETMAP = { url: "https://tile.openstreetmap.org/{z}/{x}/{y}.png", attribution: "© OpenStreetMap contributors" };

let isSetUp = false;

// Shows everything that the portal stores.
const updates = new Poller(async (isCurrent) => {
  const portal = await begin();
  const [{ users }, { owners }] = portal.may("admin") ? await Promise.all([poll("users"), poll("owners")]) : [{ users: [] }, { owners: [] }];
  if (!isCurrent()) return Infinity;
  keepingPlace(document.querySelector("main"), () => {
    showLists(portal);
    showScripts(portal.programs.filter((program) => program.may_delete));
    showAccounts(users, portal.user.id);
    showDoubtfulTags(portal.doubtful_tags);
    showOwners(owners, users);
  });
  if (!isSetUp) setUp(portal);
  isSetUp = true;
  return Infinity;
});
const refresh = () => updates.refresh();

// Wraps a handler that changes something. Whether it succeeds, is refused or gets no answer, the
// page then shows the portal's state.
const changing = (work) => trying((event) => work(event).finally(() => { refresh(); }));

function showLists(portal) {
  const rows = Object.entries(portal.sources).map(([source, count]) => {
    const remove = make("button", { type: "button", className: "danger", text: "Delete", "aria-label": `Delete the list ${source}`, on: { click: changing(() => deleteList(source, count)) } });
    return make("tr", {}, make("td", { text: source }), make("td", { text: number(count) }), make("td", {}, remove));
  });
  byId("lists").hidden = !rows.length || !portal.may("author");
  byId("lists").querySelector("tbody").replaceChildren(...rows);
  byId("list-names").replaceChildren(...Object.keys(portal.sources).map((name) => new Option(name)));
}

async function deleteList(source, count) {
  if (!(await confirmed(`Delete the list ${source}?`, `This deletes ${cameras(count)} with all edits. Finished jobs keep their results.`))) return;
  const { deleted } = await ask(`imports?${new URLSearchParams({ source })}`, { method: "DELETE" });
  tell(`Deleted ${cameras(deleted)}`);
}

function showDoubtfulTags(groups) {
  const rows = groups.map(({ tags, cameras: count }) => {
    const decide = (areSeparate) => changing(async () => {
      if (!areSeparate && !(await confirmed(`Make “${tags.join(" ")}” one tag?`, "Only accounts with that whole tag will see these cameras.", "Join"))) return;
      await post("tags", { tags, are_separate: areSeparate });
    });
    const choice = (text, areSeparate) => make("button", { type: "button", text, on: { click: decide(areSeparate) } });
    const choices = make("span", { className: "row" }, choice("Separate tags", true), choice("One tag", false));
    return make("tr", {}, make("td", { text: tags.join(", ") }), make("td", { text: number(count) }), make("td", {}, choices));
  });
  byId("doubtful").hidden = !rows.length;
  byId("doubtful").querySelector("tbody").replaceChildren(...rows);
}

byId("all-separate").addEventListener("click", changing(async () => {
  if (await confirmed("Are all of these separate tags?", "Each account will see the cameras that list its tag here.", "Confirm")) await post("tags", { are_separate: true });
}));

// ---- the map's tiles

const tiles = byId("tiles").elements;

function showTiles(kind, { url, attribution }) {
  tiles.kind.value = kind;
  tiles.url.value = url;
  tiles.attribution.value = attribution;
  for (const field of [tiles.url, tiles.attribution]) {
    field.parentElement.hidden = kind !== "custom";
    field.required = kind === "custom";
  }
}

tiles.kind.addEventListener("change", () => showTiles(tiles.kind.value, tiles.kind.value === "osm" ? OPENSTREETMAP : { url: "", attribution: "" }));
byId("tiles").addEventListener("submit", trying(async () => {
  await post("tiles", { url: tiles.url.value.trim(), attribution: tiles.attribution.value });
  tell("Saved the map's background");
}));

// ---- scripts

function showScripts(scripts) {
  const rows = scripts.map(({ name }) => {
    const remove = make("button", { type: "button", className: "danger", text: "Delete", "aria-label": `Delete the script ${name}`, on: { click: changing(async () => {
      if (!(await confirmed(`Delete the script ${name}?`, "Finished jobs keep their results."))) return;
      await ask(`programs?${new URLSearchParams({ name })}`, { method: "DELETE" });
    }) } });
    return make("tr", {}, make("td", { text: name }), make("td", {}, remove));
  });
  byId("scripts").querySelector("table").hidden = !rows.length;
  byId("scripts").querySelector("tbody").replaceChildren(...rows);
}

byId("upload").addEventListener("submit", changing(async () => {
  const file = new FormData(byId("upload")).get("file");
  const { name } = await ask(`programs?${new URLSearchParams({ name: file.name })}`, { method: "POST", body: file });
  tell(`${title(name)} is now available for new jobs`);
}));

// ---- accounts

const linkFor = (name, secret) => {
  byId("link").hidden = false;
  byId("link").textContent = `Give ${name} this link: ${location.origin}/login#${secret}`;
};

function showAccounts(users, ownId) {
  const table = byId("accounts").querySelector("tbody");
  const rows = users.map((user) => {
    const role = make("select", { "aria-label": `Role of ${user.name}` }, ...["viewer", "runner", "author", "admin"].map((text) => make("option", { text, selected: text === user.role })));
    const most = make("input", { type: "number", min: "0", placeholder: "any", value: user.most_cameras < NO_CAMERA_LIMIT ? String(user.most_cameras) : "", "aria-label": `Camera limit of ${user.name}` });
    const usd = make("input", { type: "number", min: "0", step: "any", placeholder: "any", value: String(user.most_usd ?? ""), "aria-label": `Spending limit of ${user.name} in USD per 30 days` });
    const tag = make("input", { placeholder: "all", value: user.tag, "aria-label": `Tag of the cameras that ${user.name} sees` });
    // Only the changed field is sent, so that a stale page overwrites nothing else.
    const saving = (field, change) => field.addEventListener("change", changing(async () => {
      if (!field.validity.valid) throw new Error(field.validationMessage); // its value is empty, which means no limit
      await post(`users/${user.id}`, change());
      tell(`Updated ${user.name}`);
    }));
    saving(role, () => ({ role: role.value }));
    saving(most, () => ({ most_cameras: most.value ? Number(most.value) : null }));
    saving(usd, () => ({ most_usd: usd.value ? Number(usd.value) : null }));
    saving(tag, () => ({ tag: tag.value }));
    const revoke = user.has_token ? make("button", { type: "button", text: "Revoke token", on: { click: changing(() => ask(`users/${user.id}/token`, { method: "DELETE" })) } }) : null;
    const link = make("button", { type: "button", text: user.id === ownId ? "Change password" : "New link", on: { click: changing(async () => {
      if (user.id === ownId) return location.assign(`/login#${(await post(`users/${user.id}/invitation`)).invitation}`);
      if (user.active && !(await confirmed(`Reset the password of ${user.name}?`, "The present password, its sessions and the API token end at once.", "Reset"))) return;
      linkFor(user.name, (await post(`users/${user.id}/invitation`)).invitation);
    }) } });
    const remove = make("button", { type: "button", className: "danger", text: "Remove", on: { click: changing(async () => {
      if (!(await confirmed(`Remove ${user.name}?`, "Its running jobs are stopped. All results are kept.", "Remove"))) return;
      await ask(`users/${user.id}`, { method: "DELETE" });
    }) } });
    const name = `${user.name}${user.active ? "" : " (invited)"}`;
    const reach = user.tag ? make("div", { className: user.cameras ? "quiet" : "reason", text: cameras(user.cameras) }) : null;
    return make("tr", { "data-key": `account ${user.id}` }, make("td", { text: name }), make("td", {}, role), make("td", {}, most), make("td", {}, usd), make("td", {}, tag, reach), make("td", {}, make("span", { className: "row" }, link, revoke, remove)));
  });
  // Replacing the table would discard what the user is typing; its change refreshes it again.
  if (!table.contains(typing) || typing !== document.activeElement) table.replaceChildren(...rows);
}

let typing = null;
byId("accounts").addEventListener("input", ({ target }) => { typing = target; });
byId("accounts").addEventListener("change", () => { typing = null; });

function showOwners(owners, users) {
  const rows = owners.map(({ kind, name, owner }) => {
    const choices = users.filter((user) => ["author", "admin"].includes(user.role) || user.id === owner);
    const field = make("select", { "aria-label": `Owner of the ${kind} ${name}` }, make("option", { value: "", text: "admins only" }), ...choices.map((user) => make("option", { value: String(user.id), text: user.name, selected: user.id === owner })));
    field.addEventListener("change", changing(async () => {
      await post("owners", { kind, name, owner: field.value ? Number(field.value) : null });
      tell(`Changed the owner of ${name}`);
    }));
    return make("tr", {}, make("td", { text: kind }), make("td", { text: name }), make("td", {}, field));
  });
  byId("owners").hidden = !rows.length;
  byId("owners").querySelector("tbody").replaceChildren(...rows);
}

byId("add").addEventListener("submit", changing(async () => {
  const fields = Object.fromEntries(new FormData(byId("add")));
  linkFor(fields.name, (await post("users", fields)).invitation);
  byId("add").reset();
}));

// ---- the user's own account

byId("token").addEventListener("click", trying(async () => {
  const { token } = await post("token");
  byId("secret").hidden = false;
  byId("secret").textContent = `This token is shown only once and replaces the previous one: ${token}`;
}));
byId("revoke").addEventListener("click", trying(async () => {
  await ask("token", { method: "DELETE" });
  byId("secret").hidden = true;
  tell("This account has no API token now");
}));
byId("out").addEventListener("click", trying(async () => {
  await post("logout").catch((error) => {
    refresh(); // it leads to the sign-in page if only the answer was lost
    throw new Error(`You may still be signed in. ${error.message}`);
  });
  location.assign("/login");
}));

function setUp(portal) {
  if (!portal.may("admin")) hideAdminOptions();
  const { url } = portal.tiles;
  showTiles({ "": "outline", [OPENSTREETMAP.url]: "osm" }[url] ?? "custom", portal.tiles);
  byId("own").querySelector("h2").textContent = `${portal.user.name}, ${portal.user.role}`;
  for (const button of ["token", "revoke", "out"]) byId(button).hidden = portal.user.id === null;
  byId("import").hidden = byId("scripts").hidden = !portal.may("author");
  byId("accounts").hidden = byId("background").hidden = !portal.may("admin");
}

setUpImport(refresh);
refresh();
