// Finds services by a part of a name, and by each spelling of an address that the commands and the log print.

const KEYWORD = /^(virtual_server|real_server|sorry_server|vs|rs) +(?=\S)/;
const IN_LOG = /\[([^\]\s]+)\]:(tcp|udp|sctp|none):(\d+)/g; // [10.0.0.5]:tcp:80
const IN_FILE = /(?<=^|\s)(\d+(?:\.\d+){3}|[\da-f]*(?::[\da-f]*){2,7}) +(\d+)(?=\s|$)/g; // 10.0.0.5 80
const FILLERS = new Set(["", "none", "ipv4", "of"]); // words that the names of services leave out

export function wordsOf(text) {
  return text
    .trim()
    .toLowerCase()
    .replace(KEYWORD, "")
    .replace(IN_LOG, (_, address, protocol, port) => `${endpoint(address, port)} ${protocol}`)
    .replace(IN_FILE, (_, address, port) => endpoint(address, port))
    .split(/[\s(),/]+/)
    .filter((word) => !FILLERS.has(word));
}

/** Return a function that tells whether a service has all words of a text. */
export function matcher(text) {
  const tests = wordsOf(text).map((word) => {
    const place = parsePlace(word);
    return (service) => hasText(service, word) || (place !== null && hasMember(service, place));
  });
  return (service) => tests.every((test) => test(service));
}

export const endpoint = (address, port) => (address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`);

function hasText(service, word) {
  const texts = [service.name, service.title, service.protocol, ...(service.members || [])];
  if (service.sorry_server) texts.push(wordsOf(service.sorry_server.server).join(" "));
  return (
    texts.some((text) => text.toLowerCase().includes(word)) ||
    service.servers.some(([address]) => address.includes(word))
  );
}

/** A member of a group is "FIRST-LAST PORT", "ADDRESS PORT" or "fwmark MARK". */
function hasMember(service, { address, port }) {
  return (service.members || []).some((member) => {
    const [range, itsPort] = member.split(" ");
    const [first, last = first] = range.split("-").map(sortable);
    return first?.length === address.length && first <= address && address <= last && (!port || port === itsPort);
  });
}

/** Split an address with an optional port; null for other words. */
function parsePlace(word) {
  const [, host = word, port] = /^\[(.+)\](?::(\d+))?$/.exec(word) || /^([\d.]+):(\d+)$/.exec(word) || [];
  const address = sortable(host);
  return address === null ? null : { address, port };
}

/** Write an address with all its zeros, so that those of one family compare as texts; null if it is none. */
function sortable(address) {
  const padded = (parts) => parts.map((part) => part.padStart(4, "0")).join("");
  if (/^\d+(\.\d+){3}$/.test(address)) return padded(address.split("."));
  if (!/^[\da-f]*(:[\da-f]*){2,7}$/.test(address)) return null;
  const [head, tail = ""] = address.split("::").map((half) => padded(half.split(":")));
  return head.padEnd(32 - tail.length, "0") + tail;
}
