/// <reference types="node" />

/**
 * A value to write. When a key or a value is read as a string, each byte that is not valid UTF-8
 * becomes a lone surrogate, so writing the string back stores the same bytes.
 */
export type Value = string | ArrayBuffer | ArrayBufferView;

/** A list of members, or one string with commas. */
export type Endpoints = string | URL | readonly (string | URL)[];

/** Each option but `timeoutMs` defaults to its RAFTKV_ variable. */
export interface ClientOptions {
  endpoints?: Endpoints;
  user?: string;
  password?: string;
  passwordFile?: string;
  token?: string;
  /** The file with the CA that has signed the members' certificates. */
  cacert?: string;
  /** The file with a client certificate. */
  cert?: string;
  /** The file with the key of that certificate. */
  key?: string;
  /** The default timeout of a call: 10,000. */
  timeoutMs?: number;
}

export interface CallOptions {
  /** Limits the whole call, with its retries. */
  timeoutMs?: number;
  /** Rejects the call with the signal's reason. A write may still be applied. */
  signal?: AbortSignal;
}

/** When a key is deleted: after `ttlMs`, with `lease`, or as before. By default, it stays. */
export interface Expiry {
  ttlMs?: number;
  lease?: Lease | number;
  keepTtl?: boolean;
}

export interface LockOptions extends CallOptions {
  /** When the lock of a crashed holder expires: after 15,000 by default. */
  ttlMs?: number;
  /** How long to wait for another holder: forever by default. */
  waitMs?: number;
  /** Describes the holder to other clients. */
  value?: string;
}

export interface Entry {
  key: string;
  value: string;
  /** The revision of the last write. */
  revision: number;
  createRevision: number;
  version: number;
}

/** A condition on one field of a key. A missing key has 0 in each number. */
export type Compare = { key: string; op?: '=' | '!=' | '<' | '>' } & (
  | { exists: boolean }
  | { value: Value }
  | { revision: number }
  | { createRevision: number }
  | { version: number }
);

export type Operation =
  | ({ put: string; value: Value } & Expiry)
  | { get: string }
  | { delete: string }
  | { incr: string; by?: number };

export interface Transaction {
  when?: readonly Compare[];
  then?: readonly Operation[];
  otherwise?: readonly Operation[];
}

export interface TxnResult {
  succeeded: boolean;
  revision: number;
  /** Null for a put, an entry or null for a get, a boolean for a delete, and a number for an incr. */
  results: (Entry | boolean | number | null)[];
}

/** A lease that is renewed in the background, also through an outage, until it ends. */
export interface Lease extends AsyncDisposable {
  readonly id: number;
  /** Resolves when the lease has expired or is revoked, or when its client is closed. */
  readonly ended: Promise<void>;
  /** Returns whether the lease has at least a quarter of its TTL left. It sends no request. */
  isValid(): boolean;
  /** Ends the lease and deletes its keys. After `Unavailable`, it goes on in the background. */
  revoke(options?: CallOptions): Promise<void>;
}

/** An acquired lock. */
export interface Lock extends AsyncDisposable {
  /** The fencing token, which is higher for each new holder. */
  readonly token: number;
  /** A condition that lets a transaction succeed only while this acquisition holds the lock. */
  readonly guard: Compare;
  /** Aborts when the lock counts as lost, or is released. */
  readonly signal: AbortSignal;
  /** Returns whether it is safe to go on working. It sends no request. */
  isHeld(): boolean;
  /** Releases the lock. After `Unavailable`, it goes on in the background. */
  release(options?: CallOptions): Promise<void>;
}

/** A client for one cluster. It connects on first use, and keeps its connections. */
export class Client implements AsyncDisposable {
  constructor(options?: ClientOptions);
  constructor(endpoints: Endpoints | undefined, options?: Omit<ClientOptions, 'endpoints'>);

  /** Returns the value of a key, or null if it is missing. */
  get(key: string, options?: CallOptions): Promise<string | null>;
  /** Returns the bytes of a value, or null if the key is missing. */
  getBuffer(key: string, options?: CallOptions): Promise<Buffer | null>;
  /** Returns the value of a key with its revision, or null if it is missing. */
  entry(key: string, options?: CallOptions): Promise<Entry | null>;
  /** Returns all keys with this prefix in order, as they were at one revision. */
  list(prefix: string, options?: CallOptions): Promise<Entry[]>;

  /** Writes a key, and returns the revision. */
  put(key: string, value: Value, options?: Expiry & CallOptions): Promise<number>;
  /** Writes a key only if it is missing. Returns the revision, or null if the key exists. */
  create(key: string, value: Value, options?: Omit<Expiry, 'keepTtl'> & CallOptions): Promise<number | null>;
  /** Writes a key only if its last write has this revision. Returns the new revision, or null. */
  compareAndSet(key: string, value: Value, options: { revision: number } & Expiry & CallOptions): Promise<number | null>;
  /** Adds to a counter, and returns the new number. `ttlMs` applies only if the counter is new. */
  incr(key: string, options?: { by?: number; ttlMs?: number } & CallOptions): Promise<number>;
  /** Deletes a key, and returns whether it existed. */
  delete(key: string, options?: CallOptions): Promise<boolean>;
  /** Deletes all keys with a prefix atomically, and returns their number. It must not be empty. */
  deletePrefix(prefix: string, options?: CallOptions): Promise<number>;
  /** Restarts the TTL of a key, or of its lease. Returns the value, or null if it is missing. */
  touch(key: string, options?: CallOptions): Promise<string | null>;
  /** Runs `then` if all conditions in `when` hold, and else `otherwise`, in one atomic step. */
  txn(transaction: Transaction, options?: CallOptions): Promise<TxnResult>;

  /** Grants a lease, and renews it in the background. */
  lease(ttlMs: number, options?: CallOptions): Promise<Lease>;
  /** Waits for a lock. If `waitMs` runs out, it rejects with the code "locked". */
  lock(name: string, options?: LockOptions): Promise<Lock>;
  /**
   * Yields all keys with this prefix, and again after each transaction that changes them. It waits
   * out any outage, unless `timeoutMs` limits that. It ends when the client is closed.
   */
  follow(prefix: string, options?: CallOptions): AsyncGenerator<Map<string, string>, void>;

  /** Ends all calls, timers and connections. Leases and locks that are still held will expire. */
  close(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}

/** A failed call. */
export class RaftkvError extends Error {
  constructor(message: string, code?: string, status?: number);
  /** The code of the HTTP API, such as "forbidden", or else "tls", "closed" or "rejected". */
  code: string;
  /** The HTTP status, if there was a response. */
  status: number | undefined;
  /** This is "unknown" if a write may have been applied, or may still be. */
  outcome: 'not_applied' | 'unknown';
}

/** No member has served the call in time, but a later call may succeed. */
export class Unavailable extends RaftkvError {}

/** Returns the stored bytes of a key or a value that was read as a string. */
export function toBuffer(value: Value): Buffer;
