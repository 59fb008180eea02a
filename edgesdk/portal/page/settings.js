// The settings page: camera import, scripts, accounts, owners and the user's API token.

import { ask, begin, byId, cameras, make, number, post, tell, trying } from "/page/common.js";

const form = byId("source");
const columns = new Map(); // manual mapping from field to the list's column

function send(store) {
  const fields = new FormData(form);
  const query = new URLSearchParams({ source: fields.get("source") });
  if (store) query.set("store", "1");
  for (const [name, own] of columns) query.set(`column.${name}`, own);
  const kind = fields.get("kind");
  if (kind === "file" ? !fields.get("file").size : kind === "url" && !fields.get("url")) throw new Error(`choose ${kind === "file" ? "a file" : "a URL"} first`);
  if (kind === "url") query.set("url", fields.get("url"));
  if (kind === "onvif") query.set("onvif", "1");
  const body = { file: fields.get("file"), onvif: { user: fields.get("user"), password: fields.get("password") } }[kind];
  return ask(`imports?${query}`, { method: "POST", body });
}

form.elements.kind.addEventListener("change", () => {
  for (const part of form.querySelectorAll("[data-kind]")) part.hidden = part.dataset.kind !== form.elements.kind.value;
});

async function look() {
  const found = await send(false);
  const box = byId("preview");
  box.hidden = false;
  const { new: fresh, known, gone } = found.would;
  box.querySelector(".verdict").textContent = `${cameras(found.cameras)} can be imported: ${number(fresh)} new, ${number(known)} existing, ${number(gone)} to be removed. ${number(found.mistakes_in_all)} error${found.mistakes_in_all === 1 ? "" : "s"}${found.mistakes_in_all ? "; these rows are skipped:" : "."}`;
  box.querySelector(".mistakes").replaceChildren(...found.mistakes.map((text) => make("li", { text })));
  const names = ["row", "name", "place", "country", "lat", "lon", "tags"];
  box.querySelector("thead").replaceChildren(make("tr", {}, ...names.map((text) => make("th", { text }))));
  box.querySelector("tbody").replaceChildren(...found.preview.map((row) => make("tr", {}, ...names.map((name) => make("td", { text: String(row[name] ?? "") })))));
  box.querySelector(".columns div").replaceChildren(...Object.entries(found.columns).map(([name, own]) => {
    const field = make("input", { value: own, on: { change: () => { columns.set(name, field.value); trying(look)(); } } });
    return make("label", {}, name, field);
  }));
  box.querySelector(".columns").open ||= !found.cameras;
  byId("store").textContent = `Import ${cameras(found.cameras)}`;
  byId("store").disabled = !found.cameras;
}

form.elements.file.addEventListener("change", () => {
  columns.clear();
  const name = form.elements.file.files[0]?.name.replace(/\.\w+$/, "");
  if (name) form.elements.source.value ||= name;
});
form.addEventListener("submit", trying(look));
byId("store").addEventListener("click", trying(async () => {
  const { stored } = await send(true);
  tell(`Imported: ${number(stored.new)} new, ${number(stored.changed)} changed, ${number(stored.gone)} removed`);
  byId("preview").hidden = true;
}));

byId("upload").addEventListener("submit", trying(async () => {
  const file = new FormData(byId("upload")).get("file");
  const name = file.name.replace(/\.py$/, "");
  await ask(`programs?${new URLSearchParams({ name })}`, { method: "POST", body: file });
  tell(`${name} is now available for new jobs`);
}));

// ---- accounts

const linkFor = (name, secret) => {
  byId("link").hidden = false;
  byId("link").textContent = `Give ${name} this link: ${location.origin}/login#${secret}`;
};

async function showAccounts() {
  const { users } = await ask("users");
  const rows = users.map((user) => {
    const role = make("select", { "aria-label": `Role of ${user.name}` }, ...["viewer", "runner", "author", "admin"].map((text) => make("option", { text, selected: text === user.role })));
    const most = make("input", { type: "number", min: "0", value: String(user.most_cameras), "aria-label": `Camera limit of ${user.name}` });
    const usd = make("input", { type: "number", min: "0", step: "any", placeholder: "any", value: String(user.most_usd ?? ""), "aria-label": `Spending limit of ${user.name} in USD per 30 days` });
    const tag = make("input", { placeholder: "all", value: user.tag, "aria-label": `Tag of the cameras that ${user.name} sees` });
    // Only the changed field is sent, so that a stale page overwrites nothing else.
    const saving = (field, change) => field.addEventListener("change", trying(async () => {
      await post(`users/${user.id}`, change());
      tell(`Updated ${user.name}`);
      if (field === role) await showAccounts();
    }));
    saving(role, () => ({ role: role.value }));
    saving(most, () => ({ most_cameras: Number(most.value) }));
    saving(usd, () => ({ most_usd: usd.value ? Number(usd.value) : null }));
    saving(tag, () => ({ tag: tag.value }));
    const revoke = user.has_token ? make("button", { type: "button", text: "Revoke token", on: { click: trying(async () => {
      await ask(`users/${user.id}/token`, { method: "DELETE" });
      await showAccounts();
    }) } }) : null;
    const link = make("button", { type: "button", text: "New link", on: { click: trying(async () => linkFor(user.name, (await post(`users/${user.id}/invitation`)).invitation)) } });
    const remove = make("button", { type: "button", text: "Remove", on: { click: trying(async () => {
      if (!confirm(`Remove ${user.name}? The account's jobs are not deleted.`)) return;
      await ask(`users/${user.id}`, { method: "DELETE" });
      await showAccounts();
    }) } });
    const name = `${user.name}${user.active ? "" : " (invited)"}`;
    return make("tr", {}, make("td", { text: name }), make("td", {}, role), make("td", {}, most), make("td", {}, usd), make("td", {}, tag), make("td", {}, make("span", { className: "row" }, link, revoke, remove)));
  });
  byId("accounts").querySelector("tbody").replaceChildren(...rows);
  await showOwners(users);
}

async function showOwners(users) {
  const { owners } = await ask("owners");
  const rows = owners.map(({ kind, name, owner }) => {
    const choices = users.filter((user) => user.role === "author" || user.id === owner);
    const field = make("select", { "aria-label": `Owner of the ${kind} ${name}` }, make("option", { value: "", text: "admins only" }), ...choices.map((user) => make("option", { value: String(user.id), text: user.name, selected: user.id === owner })));
    field.addEventListener("change", trying(async () => {
      await post("owners", { kind, name, owner: field.value ? Number(field.value) : null }).finally(() => showOwners(users));
      tell(`Changed the owner of ${name}`);
    }));
    return make("tr", {}, make("td", { text: kind }), make("td", { text: name }), make("td", {}, field));
  });
  byId("owners").hidden = !rows.length;
  byId("owners").querySelector("tbody").replaceChildren(...rows);
}

byId("add").addEventListener("submit", trying(async () => {
  const fields = Object.fromEntries(new FormData(byId("add")));
  linkFor(fields.name, (await post("users", fields)).invitation);
  byId("add").reset();
  await showAccounts();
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
  await post("logout");
  location.assign("/login");
}));

trying(async () => {
  const portal = await begin();
  byId("own").querySelector("h2").textContent = `${portal.user.name}, ${portal.user.role}`;
  for (const button of ["token", "revoke", "out"]) byId(button).hidden = portal.user.id === null;
  byId("import").hidden = byId("scripts").hidden = !portal.may("author");
  byId("accounts").hidden = !portal.may("admin");
  if (portal.may("admin")) await showAccounts();
})();
