/// <reference types="node" />

export interface Member extends AsyncDisposable {
  readonly url: string;
  readonly redisAddress: string;
  readonly pid: number;
  /** Stops the member, which deletes its data. */
  stop(): Promise<void>;
}

/** Runs `raftkv --temporary` with these flags, and waits until the empty member is ready. */
export function temporaryMember(options?: { flags?: readonly string[]; program?: string }): Promise<Member>;
