// Formats numbers, times and JSON for people.

// Deeper JSON is not indented further, because the output would grow with the square of the depth.
const INDENT_MAX = 32;
// Indentation can still make a text 66 times as long, and its layout would freeze the page.
const INDENTED_CHARS_MAX = 512 * 1024;

export const integer = (number) => number.toLocaleString('en-US');

export const count = (number, noun, plural = `${noun}s`) => `${integer(number)} ${number === 1 ? noun : plural}`;

export const short = (number) => number.toLocaleString('en-US', { notation: 'compact', maximumSignificantDigits: 3 });

export const clock = (time) => new Date(time).toLocaleTimeString('en-GB');

// The Swedish locale has the format `2026-01-31 14:05:00`.
export const dateTime = (time) => new Date(time).toLocaleString('sv-SE');

export function size(bytes) {
  const power = Math.floor(Math.log2(Math.max(bytes, 1)) / 10);
  return `${Number((bytes / 1024 ** power).toFixed(1))} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][power]}`;
}

export function duration(seconds) {
  if (seconds < 1) return `${Number((seconds * 1000).toPrecision(2))} ms`;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${Math.floor(seconds)} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86_400)} days`;
}

export const list = (items) => new Intl.ListFormat('en-GB').format(items);

/** Turns a message of the server into a sentence. */
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1).replace(/\.?\s*$/, '.');

/** Returns why a text is not JSON, or null. */
export function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return sentence(error.message);
  }
}

/** Removes the white space between the tokens of JSON, or returns null if the text is not JSON. */
export const compactJson = (text) => (jsonError(text) ? null : text.replace(/("[^"\\]*(?:\\.[^"\\]*)*")|\s+/g, '$1'));

/**
 * Indents JSON, or returns null if the text is not JSON or the result is too long. It keeps every
 * token as it is, whereas `JSON.stringify` would round large numbers and drop duplicate names.
 */
export function indentJson(text) {
  if (jsonError(text)) return null;
  let depth = 0;
  const newline = (level) => `\n${'  '.repeat(Math.min(level, INDENT_MAX))}`;
  // Matches a string, an empty object or array, a punctuation character, or white space.
  const indented = text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === '{' || token === '[') return token + newline(++depth);
    if (token === '}' || token === ']') return newline(--depth) + token;
    if (token === ',') return token + newline(depth);
    if (token === ':') return ': ';
    return token[0] === '"' ? token : token.replace(/\s/g, '');
  });
  return indented.length <= INDENTED_CHARS_MAX ? indented : null;
}
