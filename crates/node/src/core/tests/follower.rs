//! Tests a follower's durability tracking when writes overlap: leaders overwrite entries and
//! snapshots replace the log while older writes are still in flight.

use super::*;

/// A follower with a slow disk, and its successive leaders.
struct Follower {
    node: TestNode,
    /// Index of the last entry that was committed or restored.
    published: u64,
    /// The log of each leader, beginning with the one of term 2. A log is the terms of its entries,
    /// from index 1 on.
    logs: Vec<Vec<u64>>,
    /// The part of the last leader's log that is committed.
    committed: Vec<u64>,
}

impl Follower {
    fn new() -> Self {
        let disk = Disk::default();
        let node = TestNode {
            core: disk.start(1, &[1, 2, 3]),
            disk,
            cache: VecDeque::new(),
            committed: Vec::new(),
            votes: BTreeMap::new(),
        };
        Follower { node, published: BOOTSTRAP.index, logs: vec![vec![1, 2]], committed: vec![1] }
    }

    fn act(&mut self, event: u8, choice: usize) {
        match event {
            0..=59 => self.elect(choice),
            60..=189 => self.append(choice),
            190..=194 => self.send_snapshot(),
            195..=199 => self.cut_power(),
            _ => self.persist(1 + choice % 3),
        }
        // Several messages may arrive before an iteration.
        if !choice.is_multiple_of(4) {
            self.handle_ready();
        }
    }

    /// Elects a leader that has all committed entries, plus uncommitted ones from an earlier
    /// leader.
    fn elect(&mut self, choice: usize) {
        let earlier = &self.logs[choice % self.logs.len()];
        let has_committed = earlier.starts_with(&self.committed);
        let earlier = if has_committed { earlier } else { self.logs.last().unwrap() };
        let not_committed = earlier.len() - self.committed.len();
        let lost = if choice.is_multiple_of(2) { 0 } else { choice / 7 % (not_committed + 1) };
        let mut log = earlier[..earlier.len() - lost].to_vec();
        log.push(self.logs.len() as u64 + 2);
        self.logs.push(log);
    }

    fn message(&self, kind: MessageType) -> Message {
        let term = self.logs.len() as u64 + 1;
        let mut message = Message { from: 2 + term % 2, to: 1, term, ..Message::default() };
        message.set_msg_type(kind);
        message
    }

    /// Sends entries that follow a common one, or some that the follower has already.
    fn append(&mut self, choice: usize) {
        let mut message = self.message(MessageType::MsgAppend);
        let log = self.logs.last_mut().unwrap();
        if choice.is_multiple_of(8) {
            self.committed = log.clone();
        }
        log.extend(vec![message.term; choice / 3 % 3]);
        let is_common = |index: &usize| self.node.core.term_at(*index as u64) == Some(log[*index - 1]);
        let common = (1..=log.len()).rev().find(is_common).expect("the committed entries are common");
        let before = common.saturating_sub(choice / 9 % 3).max(1);
        let end = log.len().min(before + choice / 27 % 5);
        let entry = |index: usize| Entry {
            index: index as u64,
            term: log[index - 1],
            data: vec![1].into(),
            ..Entry::default()
        };
        (message.index, message.log_term, message.commit) =
            (before as u64, log[before - 1], self.committed.len() as u64);
        message.entries = (before + 1..=end).map(entry).collect();
        self.step(message);
    }

    fn send_snapshot(&mut self) {
        let (index, term) = (self.committed.len() as u64, *self.committed.last().unwrap());
        // The node drops a snapshot while it installs another one.
        if index == BOOTSTRAP.index || self.node.core.is_restoring() {
            return;
        }
        let mut message = self.message(MessageType::MsgSnapshot);
        message.mut_snapshot().set_metadata(SnapshotMetadata { index, term, ..bootstrap(&[1, 2, 3], &[]) });
        self.step(message);
    }

    fn step(&mut self, message: Message) {
        assert_eq!(validate(&message, &self.node.core), Ok(()), "{message:?}");
        self.node.core.step(message);
    }

    /// Makes the oldest writes durable, and reports them only then.
    fn persist(&mut self, count: usize) {
        let TestNode { core, disk, cache, .. } = &mut self.node;
        let writes: Vec<_> = cache.drain(..count.min(cache.len())).collect();
        writes.iter().for_each(|write| disk.write(write));
        writes.iter().for_each(|write| core.persisted(write.number));
        let durable = core.disk_writes.durable;
        let replaces = |(disk, write): (Disk, &Append)| {
            write.snapshot.is_some() || write.entries.first().is_some_and(|first| first.index <= disk.last())
        };
        let is_replaced = self.possible_disks().into_iter().zip(&self.node.cache).any(replaces);
        let last = writes.last().map_or(durable, |write| write.number);
        assert!(is_replaced || durable == last, "write {last} is durable, but only {durable} counts");
    }

    /// Returns the possible disk states after a power cut, which loses any suffix of the in-flight
    /// writes.
    fn possible_disks(&self) -> Vec<Disk> {
        let mut disks = vec![self.node.disk.clone()];
        for write in &self.node.cache {
            let mut disk = disks[disks.len() - 1].clone();
            disk.write(write);
            disks.push(disk);
        }
        disks
    }

    fn cut_power(&mut self) {
        self.node.cache.clear();
        self.node.core = self.node.disk.start(1, &[1, 2, 3]);
        self.published = self.node.disk.base().index;
    }

    fn handle_ready(&mut self) {
        let effects = self.node.core.handle_ready();
        self.node.cache.extend(effects.disk_writes);
        if let Some(SnapshotMetadata { index, term, .. }) = effects.restored {
            assert_eq!(
                self.node.disk.snapshot,
                Some(LogPosition { term, index }),
                "restored a snapshot that is not durable"
            );
            self.published = index;
        }
        let disks = self.possible_disks();
        let is_durable = |index: u64, term: u64| {
            let has_entry = |disk: &Disk| match index.checked_sub(disk.base().index + 1) {
                Some(position) => disk.entries.get(position as usize).is_some_and(|entry| entry.term == term),
                None => true,
            };
            disks.iter().all(has_entry)
        };
        for Entry { index, term, .. } in effects.committed {
            assert!(is_durable(index, term), "entry {index} was committed before it was durable");
            assert_eq!(index, self.published + 1);
            self.published = index;
        }
        let status = self.node.core.status();
        for message in &effects.messages {
            check_durable(message, &self.node.disk);
            let is_acknowledged = message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject;
            if is_acknowledged && message.term == status.term {
                let mut log = (1..=message.index).zip(&self.logs[message.term as usize - 2]);
                let lost = log.find(|(index, term)| !is_durable(*index, **term));
                assert_eq!(lost, None, "the entries up to {} were acknowledged", message.index);
            }
        }
        if self.node.core.log_is_durable() {
            let term = self.node.core.term_at(status.last).expect("the last entry is in memory");
            assert!(is_durable(status.last, term), "the log counts as durable up to {}", status.last);
        }
    }
}

/// Nothing counts as durable until it would survive a power cut, and eventually everything
/// does.
fn check_random_writes(cases: u32) {
    let config = ProptestConfig::with_cases(cases);
    proptest!(config, |(
        events in prop::collection::vec((any::<u8>(), any::<usize>()), 1..120)
    )| {
        let mut follower = Follower::new();
        for (event, choice) in events {
            follower.act(event, choice);
        }
        follower.handle_ready();
        while !follower.node.cache.is_empty() {
            follower.persist(1);
            follower.handle_ready();
        }
        let core = &follower.node.core;
        prop_assert!(core.log_is_durable() && !core.is_restoring());
        prop_assert_eq!(follower.published, core.status().commit);
        prop_assert!(core.waiting_messages.is_empty(), "{:?}", core.waiting_messages);
    });
}

#[test]
fn overlapping_writes_count_once_durable() {
    check_random_writes(500);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_overlapping_writes_count_once_durable() {
    check_random_writes(1500);
}
