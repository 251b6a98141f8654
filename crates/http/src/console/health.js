// Says in one sentence how the cluster is, and what to do about a problem.

import { count, list, sentence } from './format.js';

// The share of the quota from which the console warns.
const QUOTA_WARNING = 0.9;
const QUOTA_ADVICE = 'Delete keys and compact the history, or raise `--quota-bytes`.';
const DIVERGED_ADVICE =
  'Keep its data directory, which may have the only copy of some writes. Read it with `raftkv export --from DIR`.';
const FINDING_ADVICE = "If this lasts more than a minute, read the member's log and run `raftkv verify`.";

/** Returns a sentence about an integrity finding. Its member may have been removed since. */
export function describeFinding({ member, detail }, members) {
  const name = members.find(({ id }) => id === member)?.name ?? `member ${member}`;
  return sentence(`the integrity check of ${name} failed: ${detail}`);
}

/** Returns `{level, summary, advice}` for the worst problem. `usage` is the used share of the quota. */
export function assess({ status, members, voters, self, leader, faultTolerance, isIsolated }, usage) {
  const verdict = (level, summary, advice) => ({ level, summary, advice });
  const down = members.filter((member) => !member.isUp).map((member) => member.name);
  const names = list(down);
  const tolerance = faultTolerance > 0 ? ` and tolerates ${count(faultTolerance, 'failure')}` : ', but has no fault tolerance';

  if (isIsolated) {
    return verdict(
      'error',
      `No quorum: ${self.name} is cut off from all other members, so it cannot accept writes.`,
      `It cannot tell whether ${names} ${down.length > 1 ? 'are' : 'is'} down. If another member's console works, ` +
        `repair the network of ${self.name}. Otherwise start the other members.`,
    );
  }
  if (faultTolerance < 0) {
    const up = voters.filter((member) => member.isUp).length;
    return verdict(
      'error',
      `No quorum: ${self.name} reaches ${up} of ${count(voters.length, 'voter')}, so it cannot accept writes.`,
      `Start ${names}, or repair the network. If their disks are lost, see \`raftkv help recover\`.`,
    );
  }
  if (!leader) {
    return verdict(
      'warning',
      'The cluster is electing a leader, and requests wait for it.',
      'If this lasts more than a few seconds, check the logs and the network between the members.',
    );
  }
  const finding = status.findings?.find(({ is_open }) => is_open);
  if (finding) {
    const advice = finding.kind === 'log' ? DIVERGED_ADVICE : FINDING_ADVICE;
    return verdict('error', describeFinding(finding, members), advice);
  }
  if (status.wal.hung) {
    return verdict('error', `The disk of ${self.name} does not respond.`, 'Check that disk, or replace the member.');
  }
  if (status.wal.full) {
    return verdict('error', `The disk of ${self.name} is full.`, 'Free disk space, or delete keys and compact.');
  }
  const cappedBy = status.settings?.find(({ name }) => name === 'quota-bytes')?.capped_by;
  if (status.is_full && cappedBy) {
    const name = members.find(({ id }) => id === cappedBy)?.name ?? `member ${cappedBy}`;
    return verdict(
      'error',
      `The store fills the memory of ${name}, and rejects writes.`,
      'Delete keys and compact the history, or give that member more memory.',
    );
  }
  if (usage >= 1) {
    return verdict('error', 'The store has reached its quota, and rejects writes.', QUOTA_ADVICE);
  }
  if (status.memory?.is_nearly_exhausted) {
    return verdict('error', `The memory of ${self.name} is nearly exhausted.`, 'Its memory card shows what uses it.');
  }
  if (down.length > 0) {
    return verdict(
      'warning',
      `${names} ${down.length > 1 ? 'are' : 'is'} unreachable; the cluster is available${tolerance}.`,
      'Start the missing members, or remove them with `raftkv member remove`.',
    );
  }
  if (status.backup?.error) {
    return verdict(
      'warning',
      `Backups are failing; the cluster is available${tolerance}.`,
      sentence(status.backup.error.message),
    );
  }
  const openGap = status.backup?.gaps.find(({ until }) => !until);
  if (openGap) {
    return verdict('warning', 'The newest changes cannot be restored from the backups.', sentence(openGap.reason));
  }
  if (status.backup?.other_timelines.some(({ is_live }) => is_live)) {
    return verdict(
      'warning',
      'A clone of this cluster writes to its backup target.',
      'Stop the clone, or give it another `--backup-to`.',
    );
  }
  if (status.snapshot.error) {
    return verdict(
      'warning',
      `${self.name} cannot take snapshots, so its log keeps growing.`,
      sentence(status.snapshot.error),
    );
  }
  if (usage >= QUOTA_WARNING) {
    return verdict(
      'warning',
      `The store uses ${Math.floor(usage * 100)}% of its quota, and rejects writes that do not fit.`,
      QUOTA_ADVICE,
    );
  }
  return verdict(
    'ok',
    `The cluster is healthy${tolerance}.`,
    faultTolerance === 0 ? 'Run three members to survive the loss of a machine.' : null,
  );
}
