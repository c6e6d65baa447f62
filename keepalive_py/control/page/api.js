// Requests to the API. The token is sent in a header, not in a cookie, which browsers would also add to requests of
// other sites.

const RESPONSE_TIMEOUT = 15000; // ms
const CHANGE_TIMEOUT = 30000; // ms; a drain waits up to 25 s for another node to take over
const MAX_SILENCE = 12000; // ms; the daemon writes to a quiet stream every 4 s
const MAX_PAUSE = 4000; // ms until the stream is opened again
const STORAGE_KEY = "keepalive_py token";
const LINK_KEY = "keepalive_py link";

/** `plain` is the message without the hint, which is for other clients. */
export class Unauthorised extends Error {
  constructor(text, plain) {
    super(text);
    this.plain = plain;
  }
}

let token = sessionStorage.getItem(STORAGE_KEY) || "";

export function setToken(value) {
  token = value;
  if (value) sessionStorage.setItem(STORAGE_KEY, value);
  else sessionStorage.removeItem(STORAGE_KEY);
}

export const hasToken = () => Boolean(token);

function headers(more = {}) {
  if (/[^ -~]/.test(token)) {
    const text = "a token has only ASCII characters"; // the browser would not send it
    throw new Unauthorised(text, text);
  }
  return token ? { Authorization: `Bearer ${token}`, ...more } : more;
}

const LINK = /^#(once|token)=([\w.~-]+)$/;
export const hasLink = () => LINK.test(location.hash);

/** Read a token from the address (#token=…, or #once=…, which is exchanged) and remove it there. */
export async function enter() {
  const [, kind, value] = LINK.exec(location.hash) || [];
  if (!kind) return;
  history.replaceState(null, "", location.pathname);
  if (kind === "token") return setToken(value);
  setToken((await ask("POST", "/session", { once: value })).token); // a used link leaves the present token
  sessionStorage.setItem(LINK_KEY, "yes");
}

/** Tell whether `keepalive-ctl dashboard` serves the page. It knows no tokens, only its links. */
export const needsLink = () => Boolean(sessionStorage.getItem(LINK_KEY));

export async function ask(method, path, body, signal) {
  const timeout = method === "GET" ? RESPONSE_TIMEOUT : CHANGE_TIMEOUT;
  const response = await fetch(path, {
    method,
    headers: headers(body === undefined ? {} : { "Content-Type": "application/json" }),
    body: body === undefined ? undefined : JSON.stringify(body),
    signal: AbortSignal.any([AbortSignal.timeout(timeout), signal].filter(Boolean)),
    cache: "no-store",
  }).catch((error) => {
    if (error instanceof TypeError && (signal || method !== "GET")) throw new Error("No response from the daemon.");
    if (error.name !== "TimeoutError") throw error;
    if (method === "GET" && !signal) throw new Error(`none within ${timeout / 1000} s`);
    throw new Error(`The daemon has not answered within ${timeout / 1000} s. It may still have made the change.`);
  });
  if (response.ok) return response.json();
  throw await refusal(response);
}

export const get = (path) => ask("GET", path);

async function refusal(response) {
  const reply = await response.json().catch(() => ({}));
  // The page cannot force a change.
  const hint = reply.error?.hint?.replace("use --force", "use keepalive-ctl with --force");
  const text = reply.error
    ? [reply.error.message, hint].filter(Boolean).join("; ")
    : `HTTP status ${response.status}`;
  if (response.status === 401) return new Unauthorised(text, reply.error?.message || text);
  return Object.assign(new Error(text), { details: reply.error });
}

/** Follow server-sent events and reconnect for ever. EventSource cannot send a token. */
export async function follow(path, onEvent, onError) {
  let last = "",
    pause = 500;
  for (;;) {
    const request = new AbortController();
    const giveUp = () => setTimeout(() => request.abort(new Error("The stream of events is silent.")), MAX_SILENCE);
    let timer = giveUp();
    try {
      const response = await fetch(path, {
        headers: headers(last ? { "Last-Event-ID": last } : {}),
        signal: request.signal,
        cache: "no-store",
      });
      if (!response.ok) throw await refusal(response);
      pause = 500;
      await read(response.body, (id, data) => {
        clearTimeout(timer);
        timer = giveUp();
        if (id) last = id;
        if (data) onEvent(JSON.parse(data), id);
      });
    } catch (error) {
      onError(error);
    }
    clearTimeout(timer);
    await new Promise((done) => setTimeout(done, pause));
    pause = Math.min(pause * 2, MAX_PAUSE);
  }
}

async function read(body, onMessage) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const blocks = (text + value).replaceAll("\r\n", "\n").split("\n\n");
    text = blocks.pop();
    for (const block of blocks) {
      const field = (name) =>
        block
          .split("\n")
          .filter((line) => line.startsWith(`${name}:`))
          .map((line) => line.slice(name.length + 1).trimStart())
          .join("\n");
      onMessage(field("id"), field("data"));
    }
  }
}
