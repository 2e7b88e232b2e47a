// A page that reads with a plain EventSource, and renews its own tickets.
async function follow(api, token, pattern, onEvent, after) {
  const retry = () => setTimeout(follow, 2000, api, token, pattern, onEvent, after);
  const response = await fetch(`${api}/tickets`, {
    method: "POST",
    headers: { Authorization: `Bearer ${token}` },
    body: JSON.stringify({ pattern }),
  }).catch(() => null);
  if (!response || response.status === 429 || response.status >= 500) return retry();
  if (!response.ok) throw new Error((await response.json()).detail);
  const { ticket, revision } = await response.json();
  after ??= revision;

  const url = `${api}/events/stream?${new URLSearchParams({ ticket, pattern, after, bookmarks: true })}`;
  const source = new EventSource(url);
  source.onmessage = (message) => {
    after = message.lastEventId;
    onEvent(JSON.parse(message.data));
  };
  // Bookmarks keep a quiet page ahead of retention.
  source.addEventListener("bookmark", (message) => (after = message.lastEventId));
  source.onerror = async () => {
    if (source.readyState !== EventSource.CLOSED) return; // The browser reconnects.
    const check = await fetch(url, { method: "HEAD", headers: { "Last-Event-ID": `0${after}` } }).catch(() => null);
    if (check?.status === 410) throw new Error("events were removed: reload the state");
    retry();
  };
}
