// The dialog of one camera: its snapshot and details, and for admins the forms to edit and delete it.

import { ask, byId, cameras, clock, confirmed, make, post, tell, trying } from "/page/common.js";
import { askBeforeLeaving } from "/shared/user_work.js";

const dialog = byId("camera");
const form = byId("edit");
let current = null;

const editedFields = () => [...form.querySelectorAll("input")].filter((input) => input.value !== input.defaultValue);
askBeforeLeaving(() => dialog.open && editedFields().length > 0);

// actions: toggle() and analyse() for the buttons, and changed() after an edit or a deletion.
export function showCamera(camera, { portal, selected, ...actions }) {
  current = { camera, ...actions };
  byId("camera-name").textContent = camera.name;
  dialog.querySelector(".where").textContent = [camera.place, camera.country].filter(Boolean).join(", ");
  dialog.querySelector(".cause").textContent = camera.state === "failed" ? `Error: ${camera.cause}` : "";
  const frame = dialog.querySelector(".picture");
  frame.classList.remove("dark");
  frame.replaceChildren(make("img", { alt: `Snapshot of ${camera.name}`, src: `/api/cameras/${camera.id}/snapshot.jpg`, on: { error: () => frame.classList.add("dark") } }));
  const facts = {
    "Last frame": clock(camera.seen_at),
    Size: camera.width && `${camera.width}×${camera.height}`,
    Tags: camera.tags.join(", "),
    Licence: camera.licence,
    List: camera.source,
    Address: camera.address,
    Edited: camera.edited.join(", "),
  };
  const known = Object.entries(facts).filter(([, value]) => value);
  dialog.querySelector("dl").replaceChildren(...known.flatMap(([name, value]) => [make("dt", { text: name }), make("dd", { text: value })]));
  dialog.querySelector(".choose").textContent = selected ? "Deselect" : "Select";
  for (const part of dialog.querySelectorAll("details, .delete")) part.hidden = !portal.may("admin");
  dialog.querySelector("details").open = false;
  for (const name of ["name", "place", "lat", "lon"]) form.elements[name].defaultValue = camera[name] ?? "";
  form.elements.tags.defaultValue = camera.tags.join(", ");
  form.reset();
  dialog.showModal();
}

// Asks first. It calls changed() also after a failure, because only the answer may have been lost.
export async function deleteCameras(ids, changed, title = cameras(ids.length)) {
  const consequences = "Addresses and edits are deleted; finished jobs keep their results. Importing the list again adds its cameras anew.";
  if (!(await confirmed(`Delete ${title}?`, consequences))) return;
  const { deleted } = await ask("cameras", { method: "DELETE", body: { cameras: ids } }).finally(changed);
  dialog.close();
  tell(`Deleted ${cameras(deleted)}`);
}

function coordinate(text, name) {
  if (!text.trim()) return null;
  const value = Number(text.replace(",", "."));
  if (!Number.isFinite(value)) throw new Error(`The ${name} “${text}” is not a number: enter degrees, such as 48.137`);
  return value;
}

form.addEventListener("submit", trying(async () => {
  const { name, place, tags, lat, lon } = Object.fromEntries(new FormData(form));
  const values = { name, place, tags: [tags], lat: coordinate(lat, "latitude"), lon: coordinate(lon, "longitude") };
  // Only the edited fields are sent, so that a stale page does not bring back former tags.
  const changes = Object.fromEntries(editedFields().map((input) => [input.name, values[input.name]]));
  await post(`cameras/${current.camera.id}`, changes).finally(current.changed);
  dialog.close();
  tell(`Saved ${name}`);
}));
dialog.querySelector(".delete").addEventListener("click", trying(() => deleteCameras([current.camera.id], current.changed, current.camera.name)));
for (const [selector, action] of [[".choose", "toggle"], [".analyse", "analyse"]]) {
  dialog.querySelector(selector).addEventListener("click", () => {
    dialog.close();
    current[action]();
  });
}
