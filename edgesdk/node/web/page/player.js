// Plays a camera's recordings in a <video>, as a sequence of short clips with their boxes.

import { boxesAt, captions, rectangle } from "/boxes.js";
import { cameraAddress, getJson, postJson } from "/recordings.js";

const TYPES = { h264: "avc1.640028", hevc: "hvc1.1.6.L123.B0", av1: "av01.0.08M.08", vp9: "vp09.00.40.08" };
const CLIP_LIFE_MS = 5 * 60e3; // the node keeps a clip for ten minutes
const PREFETCH_SECONDS = 6;
const BOXES_WAIT_MS = 300;
const RETRY_MS = 10e3;

export class Player {
  #video; #layer; #listener; #codecs;
  #source = null;
  #clip = null;
  #next = null; // a promise of the following clip
  #request = 0; // changes with each seek and pause, so that late responses are ignored
  #time = 0;
  #retried = 0;
  isPlaying = false;

  // listener has progressed(ms), started(), ended() and failed(message).
  constructor(video, layer, listener) {
    this.#video = video;
    this.#layer = layer;
    this.#listener = listener;
    this.#codecs = Object.keys(TYPES).filter((name) => video.canPlayType(`video/mp4; codecs="${TYPES[name]}"`));
    video.muted = true;
    video.addEventListener("playing", () => this.isPlaying && listener.started());
    video.addEventListener("ended", () => this.isPlaying && this.#advance());
    video.addEventListener("error", () => this.#recover());
    if (video.requestVideoFrameCallback) {
      const onFrame = (_, frame) => {
        this.#draw(frame.mediaTime);
        video.requestVideoFrameCallback(onFrame);
      };
      video.requestVideoFrameCallback(onFrame);
    } else {
      video.addEventListener("timeupdate", () => this.#draw(video.currentTime));
    }
  }

  // Plays from the recorded frame that is nearest to ms.
  play(source, ms) {
    this.pause();
    const clip = this.#clip;
    const isLoaded = clip?.source === source && ms >= clip.start_ms && ms < clip.next_ms;
    this.#source = source;
    this.#time = ms;
    this.isPlaying = true;
    if (isLoaded && Date.now() - clip.received < CLIP_LIFE_MS) {
      this.#start(clip, ms);
    } else {
      this.#load(this.#fetch(ms, true));
    }
  }

  pause() {
    this.#request += 1;
    this.isPlaying = false;
    this.#video.pause();
    this.#layer.replaceChildren();
  }

  async #fetch(at, seek) {
    const source = this.#source;
    const clip = await postJson("/past/clips", { camera: source.camera, at, seek, codecs: this.#codecs }, source.node);
    if (!clip) return null;
    const url = cameraAddress(source, `clips/${encodeURIComponent(clip.id)}.mp4`);
    Object.assign(clip, { source, url, overlay: {}, received: Date.now() });
    const span = { from: Math.floor(clip.start_ms), to: Math.ceil(clip.end_ms) + 1000 };
    // The video plays without its boxes if they cannot be read.
    clip.boxes = getJson(cameraAddress(source, "boxes", span)).then((overlay) => { clip.overlay = overlay ?? {}; }, () => {});
    return clip;
  }

  async #load(promise) {
    const request = this.#request;
    try {
      const clip = await promise;
      if (request !== this.#request) return;
      if (!clip) {
        this.pause();
        this.#listener.ended();
        return;
      }
      this.#clip = clip;
      this.#next = null;
      this.#video.src = clip.url;
      await Promise.race([clip.boxes, new Promise((resolve) => { setTimeout(resolve, BOXES_WAIT_MS); })]);
      if (request === this.#request) this.#start(clip, clip.start_ms);
    } catch (error) {
      if (request === this.#request) this.#fail(error.message);
    }
  }

  #start(clip, ms) {
    const [seconds, captured] = clip.marks.findLast(([, at]) => at <= ms) ?? clip.marks[0];
    const position = seconds + Math.max(0, ms - captured) / 1000;
    // Just after the frame's start, because times are rounded.
    if (position > 0.001 || this.#video.currentTime > 0) this.#video.currentTime = position + 0.002;
    this.#video.play().catch((error) => error.name === "NotAllowedError" && this.#fail("Press Play to start."));
  }

  #draw(seconds) {
    const clip = this.#clip;
    if (!clip || !this.isPlaying || this.#video.paused) return;
    const [start, captured] = clip.marks.findLast(([at]) => at <= seconds + 0.001) ?? clip.marks[0];
    this.#time = captured + (seconds - start) * 1000;
    const boxes = boxesAt(clip.overlay, this.#time, clip.source.subject);
    const texts = captions(boxes, this.#layer);
    this.#layer.replaceChildren(...boxes.map(({ box, isSubject }) => rectangle(box, isSubject ? "subject" : "")), ...texts);
    this.#listener.progressed(this.#time);
    if (clip.seconds - seconds < PREFETCH_SECONDS) this.#next ??= this.#fetch(clip.next_ms, false).catch(() => null);
  }

  // Asks again if there was no following clip earlier: the camera may have recorded more since.
  #advance() {
    const at = this.#clip.next_ms;
    this.#load(Promise.resolve(this.#next).then((clip) => clip ?? this.#fetch(at, false)));
  }

  // A browser may claim a codec and still fail on its profile. The node then transcodes.
  async #recover() {
    const [clip, request] = [this.#clip, this.#request];
    this.#clip = null;
    if (!clip || !this.isPlaying) return;
    const isServed = await fetch(clip.url, { method: "HEAD" }).then((answer) => answer.ok, () => false);
    if (request !== this.#request) return;
    if (!isServed || this.#video.error?.code === MediaError.MEDIA_ERR_NETWORK) {
      // A new request replaces an expired clip, or reports why the node does not answer.
      const isRepeated = Date.now() - this.#retried < RETRY_MS;
      this.#retried = Date.now();
      if (isRepeated) this.#fail("The video cannot be loaded from the node. Press Play to try again.");
      else this.play(this.#source, this.#time);
    } else if (clip.reencoded) {
      this.#fail("This browser cannot play the video. Export the clip instead.");
    } else {
      this.#codecs = this.#codecs.filter((name) => name !== clip.codec);
      this.play(this.#source, this.#time);
    }
  }

  #fail(message) {
    this.pause();
    this.#listener.failed(message);
  }
}
