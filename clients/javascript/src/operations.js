// Converts entries and the parts of a transaction to and from JSON.
'use strict';

const { checkDuration, checkInteger, checkNames } = require('./arguments.js');
const { fromBase64, keyBytes, toBuffer } = require('./text.js');

/** @import { Compare, Entry, Operation, Transaction, TxnResult } from './index.js' */
/** @typedef {{ key?: string, key_base64: string, value?: string, value_base64: string }} Pair */
/** @typedef {Pair & { mod_revision: number, create_revision: number, version: number, lease: number }} JsonEntry */
/** @typedef {{ get?: { kvs: JsonEntry[] }, delete?: { deleted: number }, add?: { value: number } }} JsonResult */

const EXPIRY_OPTIONS = ['ttlMs', 'lease', 'keepTtl'];
/** @type {Record<string, string>} */
const COMPARED_FIELDS = {
  exists: 'exists',
  value: 'value_base64',
  revision: 'mod_revision',
  createRevision: 'create_revision',
  version: 'version',
};

/** @param {Transaction} transaction */
function encodeTxn(transaction) {
  const { when = [], then = [], otherwise = [] } = checkNames(transaction, ['when', 'then', 'otherwise']);
  const [onSuccess, onFailure] = [then.map(encodeOperation), otherwise.map(encodeOperation)];
  return JSON.stringify({ if: when.map(encodeCompare), then: onSuccess, else: onFailure });
}

/** @param {Compare} compare */
function encodeCompare(compare) {
  const names = Object.keys(COMPARED_FIELDS);
  const { key, op, ...rest } = checkNames(compare, ['key', 'op', ...names]);
  const fields = Object.entries(rest).filter(([, field]) => field !== undefined && field !== null);
  if (fields.length !== 1) throw new TypeError(`a condition needs exactly one of ${names.join(', ')}`);
  const [[name, field]] = fields;
  if (name !== 'value' && name !== 'exists') checkInteger(name, field);
  const encoded = name === 'value' ? toBuffer(/** @type {string} */ (field)).toString('base64') : field;
  return { ...encodeKey(key), is: op, [COMPARED_FIELDS[name]]: encoded };
}

/** @param {Operation} operation */
function encodeOperation(operation) {
  if ('get' in operation) return { get: encodeKey(checkNames(operation, ['get']).get) };
  if ('delete' in operation) return { delete: encodeKey(checkNames(operation, ['delete']).delete) };
  if ('incr' in operation) {
    const { incr: key, by = 1 } = checkNames(operation, ['incr', 'by']);
    return { add: { ...encodeKey(key), by: checkInteger('by', by) } };
  }
  const { put: key, value, ttlMs, lease, keepTtl } = checkNames(operation, ['put', 'value', ...EXPIRY_OPTIONS]);
  const put = {
    ...encodeKey(key),
    value_base64: toBuffer(value).toString('base64'),
    ttl: ttlMs === undefined ? undefined : `${checkDuration('ttlMs', ttlMs)}ms`,
    lease: lease === undefined ? undefined : checkInteger('lease', typeof lease === 'object' ? lease?.id : lease),
    keep_ttl: keepTtl,
  };
  return { put };
}

/** @param {string} key */
function encodeKey(key) {
  return { key_base64: keyBytes(key).toString('base64') };
}

/** @param {{ succeeded: boolean, revision: number, results: JsonResult[] }} response @returns {TxnResult} */
function decodeTxn({ succeeded, revision, results }) {
  return { succeeded, revision, results: results.map(decodeResult) };
}

/** @param {JsonResult} result */
function decodeResult(result) {
  if (result.get) return result.get.kvs.map(decodeEntry)[0] ?? null;
  if (result.delete) return result.delete.deleted > 0;
  if (!result.add) return null;
  if (Number.isSafeInteger(result.add.value)) return result.add.value;
  throw new RangeError('the write is applied, but the counter exceeds 2^53; read it with get');
}

/** @param {JsonEntry} entry @returns {Entry} */
function decodeEntry(entry) {
  const { mod_revision: revision, create_revision: createRevision, version } = entry;
  return { key: decodeKey(entry), value: decodeValue(entry), revision, createRevision, version };
}

/** @param {Pair} pair */
function decodeKey(pair) {
  return pair.key ?? fromBase64(pair.key_base64);
}

/** @param {Pair} pair */
function decodeValue(pair) {
  return pair.value ?? fromBase64(pair.value_base64);
}

module.exports = { EXPIRY_OPTIONS, decodeEntry, decodeKey, decodeTxn, decodeValue, encodeTxn };
