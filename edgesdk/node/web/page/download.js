// The form that downloads a period of a camera's recording as an MP4 file.

import { HOUR, SECOND, cameraAddress, duration, inputTime, postJson, save } from "/recordings.js";

// Returns a function that fills in the form for a source and a period.
export function clipForm(form) {
  const { from, until, boxes, download } = form.elements;
  const status = form.querySelector("[role=status]");
  let source = null;
  let proposed = new Map(); // a local time is ambiguous when daylight saving time ends

  const timeOf = (input) => proposed.get(input.value) ?? new Date(input.value).getTime();

  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const wanted = source;
    const body = { camera: wanted.camera, at: timeOf(from), until: timeOf(until), boxes: boxes.checked };
    if (!(body.at < body.until && body.until - body.at <= HOUR)) {
      status.textContent = "The end must be after the start, by an hour at most. For longer clips, run edgesdk export on the node.";
      return;
    }
    download.disabled = true;
    status.textContent = "Preparing the clip…";
    try {
      const clip = await postJson("/past/clips", body, wanted.node);
      if (!clip) throw new Error("This camera has no recordings.");
      const name = `${wanted.camera}_${inputTime(body.at).replace("T", "_").replaceAll(":", "-")}.mp4`;
      save(cameraAddress(wanted, `clips/${encodeURIComponent(clip.id)}.mp4`, { name }));
      const facts = [duration(clip.seconds * SECOND), `${Math.max(0.1, clip.size / 1e6).toFixed(1)} MB`];
      if (clip.reencoded) facts.push(`re-encoded ${clip.reencoded}`);
      if (clip.gaps) facts.push("gaps in the recording are left out");
      if (clip.damaged) facts.push("damaged video is left out");
      for (const node of new Set(clip.missing?.map((period) => period.node))) facts.push(`the video on ${node}, which is off, is left out`);
      status.textContent = `${name}: ${facts.join(", ")}`;
    } catch (error) {
      status.textContent = error.message;
    }
    download.disabled = false;
  });

  return (camera, start, end) => {
    source = camera;
    const first = Math.floor(start / SECOND) * SECOND;
    const last = Math.min(first + HOUR, Math.ceil(end / SECOND) * SECOND);
    [from.value, until.value] = [first, last].map(inputTime);
    proposed = new Map([[from.value, first], [until.value, last]]);
    status.textContent = "";
  };
}
