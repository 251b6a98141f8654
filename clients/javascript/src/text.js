// Converts between bytes and strings without loss. As in Python, each byte that is not valid UTF-8
// becomes a lone surrogate from U+DC80 to U+DCFF.
'use strict';

const { isAnyArrayBuffer } = require('node:util').types;

const LONE_SURROGATE = /\p{Surrogate}/u;
const ESCAPED_BYTE = 0xdc00;
// One character of UTF-8 that has several bytes, or else one invalid byte.
const NOT_ASCII = new RegExp(
  '[\xc2-\xdf][\x80-\xbf]' +
    '|(?:\xe0[\xa0-\xbf]|[\xe1-\xec\xee\xef][\x80-\xbf]|\xed[\x80-\x9f])[\x80-\xbf]' +
    '|(?:\xf0[\x90-\xbf]|[\xf1-\xf3][\x80-\xbf]|\xf4[\x80-\x8f])[\x80-\xbf]{2}' +
    '|[\x80-\xff]',
  'g',
);

/** @param {import('./index.js').Value} value @returns {Buffer} */
function toBuffer(value) {
  if (ArrayBuffer.isView(value)) return Buffer.from(value.buffer, value.byteOffset, value.byteLength);
  if (isAnyArrayBuffer(value)) return Buffer.from(value);
  if (typeof value !== 'string') throw new TypeError(`a value must be a string or bytes, not ${typeof value}`);
  if (!LONE_SURROGATE.test(value)) return Buffer.from(value);
  const bytes = value.replace(/(\p{Surrogate})|\P{Surrogate}+/gu, (part, surrogate) => {
    if (!surrogate) return Buffer.from(part).toString('latin1');
    const byte = part.charCodeAt(0) - ESCAPED_BYTE;
    if (byte < 0x80 || byte > 0xff) throw new TypeError('the string has half of a character; see toWellFormed()');
    return String.fromCharCode(byte);
  });
  return Buffer.from(bytes, 'latin1');
}

/** @param {string} base64 */
function fromBase64(base64) {
  const bytes = Buffer.from(base64, 'base64').toString('latin1');
  return bytes.replace(NOT_ASCII, (part) =>
    part.length > 1 ? Buffer.from(part, 'latin1').toString() : String.fromCharCode(ESCAPED_BYTE + part.charCodeAt(0)),
  );
}

/** @param {string} key */
function keyBytes(key) {
  if (typeof key !== 'string') throw new TypeError(`a key or a name must be a string, not ${typeof key}`);
  return toBuffer(key);
}

/**
 * Encodes text for a URL. That includes its slashes, which a proxy would merge.
 * @param {string} text
 */
function escape(text) {
  const bytes = keyBytes(text).toString('latin1');
  return bytes.replace(/[^\w.~-]/g, (byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, '0')}`);
}

module.exports = { escape, fromBase64, keyBytes, toBuffer };
