// The import form: a preview with its column assignment and report, then the import itself.

import { ask, byId, cameras, make, number, trying } from "/page/common.js";
import { askBeforeLeaving } from "/shared/user_work.js";

const MAX_BYTES = 128 << 20;
const FIELDS = {
  uri: "Video or image address", snapshot: "Separate image address", name: "Name", key: "Id",
  lat: "Latitude", lon: "Longitude", position: "Position in one column", place: "Place", country: "Country",
  tags: "Tags", width: "Width", height: "Height", fps: "Frame rate", heading: "Heading", licence: "Licence",
};
const PREVIEW_COLUMNS = {
  Row: (camera) => camera.row,
  Name: (camera) => camera.name,
  Position: (camera) => (camera.lat === null ? "none" : `${camera.lat.toFixed(5)}, ${camera.lon.toFixed(5)}`),
  Place: (camera) => [camera.place, camera.country].filter(Boolean).join(", "),
  Address: (camera) => camera.address,
  Image: (camera) => camera.snapshot,
  Size: (camera) => (camera.width || camera.height ? `${camera.width}×${camera.height}` : ""),
  Tags: (camera) => camera.tag_list.join(", "),
};
const REPORTS = { mistakes: "Skipped rows", unplaced: "Rows without a position", warnings: "Warnings" };

const form = byId("source");
const preview = byId("preview");
const options = byId("reading").elements;
const assigned = new Map(); // the user's column for a field; empty for none
let latest = 0;

function send(store) {
  const fields = Object.fromEntries(new FormData(form));
  const query = new URLSearchParams([...new FormData(byId("reading"))].filter(([, value]) => value));
  query.set("source", fields.source);
  if (store) query.set("store", "1");
  for (const [field, column] of assigned) if (column) query.set(`column.${field}`, column);
  query.set("unset", [...assigned.keys()].filter((field) => !assigned.get(field)));
  let body;
  if (fields.kind === "file") {
    if (!fields.file.name) throw new Error("Choose a file first");
    if (fields.file.size > MAX_BYTES) throw new Error(`${fields.file.name} is larger than 128 MB: import it in parts`);
    body = fields.file;
  } else if (fields.kind === "url") {
    if (!fields.url) throw new Error("Enter a URL first");
    query.set("url", fields.url);
  } else {
    query.set("onvif", "1");
    body = { user: fields.user, password: fields.password };
  }
  return ask(`imports?${query}`, { method: "POST", body });
}

async function showPreview() {
  const mine = (latest += 1);
  byId("store").disabled = true; // until the preview shows what it would store
  preview.ariaBusy = "true";
  const found = await send(false).finally(() => { preview.ariaBusy = "false"; });
  if (mine !== latest) return;
  const focused = document.activeElement?.name;
  const { new: added, known, gone } = found.would;
  const edits = found.edits_kept ? ` Manual edits of ${cameras(found.edits_kept)} are kept.` : "";
  preview.querySelector(".verdict").textContent = `${cameras(found.cameras)} can be imported: ${number(added)} new, ${number(known)} existing, ${number(gone)} no longer listed.${edits}`;
  preview.querySelector(".notes").replaceChildren(...found.notes.map((text) => make("li", { text })));
  showOptions(found);
  showColumns(found);
  showRows(found);
  byId("reports").replaceChildren(...Object.entries(REPORTS).map(([kind, title]) => report(kind, title, found)));
  byId("store").textContent = `Import ${cameras(found.cameras)}`;
  byId("store").disabled = !found.cameras;
  preview.hidden = false;
  preview.querySelector(`.columns [name="${focused}"]`)?.focus();
}

function showOptions(found) {
  const offer = (select, automatic, choices) => {
    const { value } = select;
    select.replaceChildren(new Option(automatic, ""), ...choices.map(([name, text]) => new Option(text, name)));
    select.value = value;
  };
  const detected = options.encoding.value ? "" : `${found.encodings[found.encoding] ?? found.encoding}, detected`;
  offer(options.encoding, detected || "Automatic", Object.entries(found.encodings));
  offer(options.sheet, "Automatic", found.sheets.map((name) => [name, name]));
  options.encoding.parentElement.hidden = !found.encoding;
  options.sheet.parentElement.hidden = found.sheets.length < 2;
  const relative = [...found.mistakes, ...found.warnings].some((text) => text.includes("base URL"));
  options.base.parentElement.hidden = !relative && !options.base.value;
  options.swap.parentElement.hidden = !found.columns.lat && !found.columns.position;
  options.overwrite.parentElement.hidden = options.overwrite.disabled || !(found.edits_kept || options.overwrite.checked);
}

function showColumns(found) {
  const fields = Object.entries(FIELDS).map(([field, title]) => {
    const select = make("select", { name: field }, new Option("none", ""), ...Object.keys(found.examples).map((column) => new Option(column, column)));
    select.value = found.columns[field] ?? "";
    select.addEventListener("change", trying(() => {
      assigned.set(field, select.value);
      return showPreview();
    }));
    const example = found.examples[select.value]?.[0] ?? "";
    return make("label", {}, title, select, make("span", { className: "example", text: example, title: example }));
  });
  preview.querySelector(".columns div").replaceChildren(...fields);
}

function showRows(found) {
  const columns = Object.entries(PREVIEW_COLUMNS).filter(([, value]) => found.preview.some(value));
  const row = (camera) => make("tr", {}, ...columns.map(([, value]) => make("td", { text: String(value(camera)) })));
  preview.querySelector("caption").textContent = found.cameras > found.preview.length ? `The first ${found.preview.length} cameras` : "Cameras";
  preview.querySelector("thead").replaceChildren(make("tr", {}, ...columns.map(([text]) => make("th", { text }))));
  preview.querySelector("tbody").replaceChildren(...found.preview.map(row));
  preview.querySelector(".scroll").hidden = !found.cameras;
}

function report(kind, title, found) {
  const count = found[`${kind}_in_all`];
  const lines = count > found[kind].length ? [...found[kind], `and ${number(count - found[kind].length)} more`] : found[kind];
  return make("details", { hidden: !count, open: kind === "mistakes" || count <= 5 },
    make("summary", { text: `${title}: ${number(count)}` }),
    make("ul", { className: `report ${kind}`, tabIndex: 0 }, ...lines.map((text) => make("li", { text }))));
}

function discardPreview() {
  latest += 1;
  preview.hidden = true;
  byId("imported").hidden = true;
}

export function hideAdminOptions() {
  options.overwrite.disabled = true;
  form.querySelector('[value="onvif"]').remove();
}

// onImported(): a list may have been stored.
export function setUpImport(onImported) {
  let suggestedName = "";
  askBeforeLeaving(() => !preview.hidden && assigned.size > 0);
  form.addEventListener("input", ({ target }) => {
    discardPreview();
    if (target.name === "source") return;
    assigned.clear();
    byId("reading").reset();
    const { kind, file, source } = form.elements;
    for (const part of form.querySelectorAll("[data-kind]")) part.hidden = part.dataset.kind !== kind.value;
    if (target === file && source.value === suggestedName) {
      suggestedName = file.files[0]?.name.replace(/( \(\d+\))?\.\w+$/, "") ?? "";
      source.value = suggestedName;
    }
  });
  form.addEventListener("submit", trying(showPreview));
  for (const event of ["change", "submit"]) byId("reading").addEventListener(event, trying(showPreview));
  byId("store").addEventListener("click", trying(async () => {
    const { stored } = await send(true).finally(onImported);
    discardPreview();
    byId("imported").hidden = false;
    byId("imported").querySelector("span").textContent = `Imported: ${number(stored.new)} new, ${number(stored.changed)} changed, ${number(stored.gone)} no longer listed.`;
    byId("imported").querySelector("a").focus();
  }));
}
