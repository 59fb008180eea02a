// The form that downloads a period of a camera's recording as an MP4 file.

import { HOUR, SECOND, cameraAddress, duration, inputTime, localTime, postJson, save, withLocalTimes } from "/recordings.js";

const GAP_MS = 2 * SECOND;
const PROPOSED_MS = 30 * SECOND;

// Returns fill(source, start, end), and pick(ms), which sets the start and the end in turn.
export function clipForm(form) {
  const { from, until, boxes, download } = form.elements;
  const status = form.querySelector("[role=status]");
  let source = null;
  let proposed = new Map(); // a local time is ambiguous when daylight saving time ends
  let pickedStart = null;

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
      const [[, firstMs]] = clip.marks;
      const isLate = firstMs - body.at > GAP_MS;
      const name = `${wanted.camera}_${inputTime(isLate ? firstMs : body.at).replace("T", "_").replaceAll(":", "-")}.mp4`;
      save(cameraAddress(wanted, `clips/${encodeURIComponent(clip.id)}.mp4`, { name }));
      const facts = [duration(clip.seconds * SECOND), `${Math.max(0.1, clip.size / 1e6).toFixed(1)} MB`];
      if (clip.reencoded) facts.push(`re-encoded ${clip.reencoded}`);
      if (isLate) facts.push(`the video begins only at ${localTime(firstMs)}`);
      if (body.until - clip.end_ms > GAP_MS) facts.push(`the video ends at ${localTime(clip.end_ms)}`);
      if (clip.gaps) facts.push("gaps in the recording are left out");
      if (clip.damaged) facts.push("damaged video is left out");
      for (const node of new Set(clip.missing?.map((period) => period.node))) facts.push(`the video on ${node}, which is off, is left out`);
      status.textContent = `${name}: ${facts.join(", ")}`;
    } catch (error) {
      status.textContent = withLocalTimes(error.message);
    }
    download.disabled = false;
  });

  function fill(camera, start, end) {
    source = camera;
    pickedStart = null;
    const first = Math.floor(start / SECOND) * SECOND;
    const last = Math.min(first + HOUR, Math.ceil(end / SECOND) * SECOND);
    [from.value, until.value] = [first, last].map(inputTime);
    proposed = new Map([[from.value, first], [until.value, last]]);
    status.textContent = "";
  }

  function pick(ms) {
    if (pickedStart === null) {
      fill(source, ms, ms + PROPOSED_MS);
      pickedStart = ms;
      status.textContent = "Now choose the end on the timeline.";
    } else {
      const [start, end] = [pickedStart, ms].sort((a, b) => a - b);
      fill(source, start, end);
      if (end - start > HOUR) status.textContent = "A clip lasts an hour at most, so it ends earlier than you chose.";
    }
  }

  return { fill, pick };
}
