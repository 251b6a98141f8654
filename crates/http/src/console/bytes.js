// Keys and values are arbitrary bytes. The console holds them as binary strings, with one character
// for each byte, so that they compare and slice as they do in the store.

// Invisible characters, which could make one key look like another.
const INVISIBLE = /[\p{C}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]|(?! )\p{Zs}/u;
// A UTF-8 lead byte with its continuation bytes, or any other byte that is not plain ASCII.
const SPECIAL = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -[\]-~]/g;

// A function call takes a limited number of arguments.
const CHUNK_BYTES = 8192;

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
const hexOf = (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0');
const byteOf = (hex) => String.fromCharCode(parseInt(hex, 16));

export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let i = 0; i < bytes.length; i++) array[i] = bytes.charCodeAt(i);
  return array;
}

export function fromText(text) {
  const array = new TextEncoder().encode(text);
  let bytes = '';
  for (let i = 0; i < array.length; i += CHUNK_BYTES) {
    bytes += String.fromCharCode(...array.subarray(i, i + CHUNK_BYTES));
  }
  return bytes;
}

/** Returns null if the bytes are not UTF-8. */
export function toText(bytes) {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/** Reads a field of the API, which is either `name` or `name_base64`. */
export function fromField(object, name) {
  return name in object ? fromText(object[name]) : atob(object[`${name}_base64`] ?? '');
}

/** Returns one line of text, with `\xNN` for invalid or invisible bytes, and `\\` for a backslash. */
export function toLine(bytes) {
  return bytes.replace(SPECIAL, (sequence) => {
    const text = toText(sequence);
    if (text === '\\') return '\\\\';
    return text === null || INVISIBLE.test(text) ? sequence.replace(/[^]/g, (byte) => `\\x${hexOf(byte)}`) : text;
  });
}

/** Like `toLine`, for a key. It also escapes the spaces at both ends, which would be invisible. */
export const toLabel = (bytes) => toLine(bytes).replace(/^ +| +$/g, (spaces) => '\\x20'.repeat(spaces.length));

/** Reverses `toLabel`. */
export function fromLabel(label) {
  return fromText(label).replace(/\\(?:\\|x([0-9a-fA-F]{2}))/g, (_, hex) => (hex ? byteOf(hex) : '\\'));
}

/** Builds a query string from binary strings. Parameters that are empty or missing are left out. */
export function toQuery(parameters) {
  const encode = (bytes) => String(bytes).replace(/[^\w./~-]/g, (byte) => `%${hexOf(byte)}`);
  const pairs = Object.entries(parameters).filter(([, value]) => value);
  return pairs.map(([name, value], index) => `${index ? '&' : '?'}${name}=${encode(value)}`).join('');
}

export function fromQuery(query) {
  const decode = (text) => fromText(text).replace(/%([0-9a-fA-F]{2})/g, (_, hex) => byteOf(hex));
  return Object.fromEntries([...query.matchAll(/(\w+)=([^&]*)/g)].map(([, name, value]) => [name, decode(value)]));
}

/** Returns lines of 16 bytes. */
export function toHex(bytes) {
  return (bytes.match(/[^]{1,16}/g) ?? []).map((line) => [...line].map(hexOf).join(' ')).join('\n');
}

/** Returns null unless the text consists of pairs of hex digits and white space. */
export function fromHex(text) {
  const digits = text.replace(/\s/g, '');
  return digits.length % 2 || /[^0-9a-fA-F]/.test(digits) ? null : digits.replace(/../g, byteOf);
}

/** Returns offsets, hex digits and ASCII, like `hexdump -C`. */
export function toHexDump(bytes) {
  const line = (part, index) =>
    `${(index * 16).toString(16).padStart(6, '0')}  ${toHex(part).padEnd(47)}  ${part.replace(/[^ -~]/g, '.')}`;
  return (bytes.match(/[^]{1,16}/g) ?? []).map(line).join('\n');
}
