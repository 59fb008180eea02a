// Loads the visible thumbnails, a few at a time. Each makes a node decode video, and a browser has
// only six connections to it, so a clip would otherwise wait behind all of them.

const AT_ONCE = 2;

const waiting = new Map(); // by image: its URL
const visible = new Set();
let loading = 0;
let isPaused = false;

const observer = new IntersectionObserver((entries) => {
  for (const { target, isIntersecting } of entries) visible[isIntersecting ? "add" : "delete"](target);
  loadNext();
}, { rootMargin: "200px" });

function loadNext() {
  for (const [image, url] of waiting) {
    if (isPaused || loading >= AT_ONCE) return;
    if (image.isConnected && !visible.has(image)) continue;
    waiting.delete(image);
    visible.delete(image);
    observer.unobserve(image);
    if (!image.isConnected) continue;
    const done = () => {
      loading -= 1;
      loadNext();
    };
    loading += 1;
    image.addEventListener("load", done);
    image.addEventListener("error", done);
    image.src = url;
  }
}

// Sets the source of image, which must be added to the page at once, when it is its turn.
export function loadThumbnail(image, url) {
  waiting.set(image, url);
  observer.observe(image);
}

export function pauseThumbnails(paused) {
  isPaused = paused;
  loadNext();
}
