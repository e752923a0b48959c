// The console's event stream. All tabs share one, because browsers allow only six connections per
// host: the tab that holds a lock relays it. That tab may be frozen, or its stream refused, so no
// tab relies on it. Each judges by the last heartbeat that it has heard, and takes over if that is old.
const TAKEOVER_MS = 4000, SILENCE_MS = 7000, CHECK_INTERVAL_MS = 1000;

// `onCommits` gets commit counts by agent, or {} if some may have been missed. `onHealth` gets the
// header's text, whether the cluster is healthy, and whether this tab is live.
export function follow(namespace, { onCommits, onHealth }) {
  const name = `live ${namespace}`, channel = navigator.locks && new BroadcastChannel(name);
  // Not `performance.now`, which may stand still while the computer sleeps.
  let heardAt = Date.now(), takenAt = 0, isLive = true, attempt = null;

  function receive({ type, data }) {
    if (type === "commits") onCommits(data);
    if (type === "problem") setNotLive(data);
    if (type !== "health") return;
    const wasLive = isLive;
    [heardAt, isLive] = [Date.now(), true];
    onHealth(...data, true);
    if (!wasLive) onCommits({});
  }

  function setNotLive(problem) {
    isLive = false;
    onHealth(problem, false, false);
  }

  function relay(type, data) {
    channel?.postMessage({ type, data });
    receive({ type, data });
  }

  // Waits for the lock, or steals it. The tab that it is stolen from closes its stream, and waits again.
  function connect(steal) {
    attempt?.abort();
    const { signal } = attempt = new AbortController(), hold = () => readStream(namespace, relay, signal);
    if (!navigator.locks) hold();
    else navigator.locks.request(name, steal ? { steal } : { signal }, hold).catch(() => signal.aborted || connect(false));
  }

  function check() {
    const now = Date.now();
    if (now < heardAt) [heardAt, takenAt] = [now, 0];  // the clock was set back
    if (isLive && now - heardAt > SILENCE_MS) setNotLive("The console does not respond");
    if (document.hidden || now - Math.max(heardAt, takenAt) < TAKEOVER_MS) return;
    takenAt = now;
    connect(true);
  }

  if (channel) channel.onmessage = ({ data }) => receive(data);
  connect(false);
  setInterval(check, CHECK_INTERVAL_MS);
  document.addEventListener("visibilitychange", check);
}

// Resolves once the stream is aborted or refused, as after the login has ended.
function readStream(namespace, relay, signal) {
  if (signal.aborted) return null;
  const stream = new EventSource(`/events?ns=${encodeURIComponent(namespace)}`);
  let isFirst = true, isUnchecked = false;
  stream.addEventListener("health", ({ data }) => relay("health", JSON.parse(data)));
  stream.addEventListener("message", ({ data }) => {
    if (isFirst && data !== "{}") relay("commits", {});
    isFirst = false;
    relay("commits", JSON.parse(data));
  });
  // The console ends the stream at once if no node can check the login.
  stream.addEventListener("unchecked", () => { isUnchecked = true; });
  return new Promise((resolve) => {
    signal.addEventListener("abort", () => { stream.close(); resolve(); });
    stream.addEventListener("error", () => {
      const isRefused = stream.readyState === EventSource.CLOSED;
      const problem = isUnchecked ? "The cluster is unavailable" : "The console is unreachable";
      relay("problem", isRefused ? "Disconnected: reload the page" : problem);
      [isFirst, isUnchecked] = [true, false];
      if (isRefused) resolve();
    });
  });
}
