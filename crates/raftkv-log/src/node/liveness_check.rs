//! Asks members for a sign of life before a change of the voters relies on them.
//!
//! The leader heard each member up to an election time-out ago, and a member may have died since. For
//! example, member 3 of three has just died, and an operator removes member 2. Then the leader would be
//! alone with member 3, and no write could succeed. So the leader sends heartbeats to all members that
//! would vote after the change, and makes it only if a majority of them answers.

use std::collections::BTreeSet;

use raft::eraftpb::Message;

use super::core::Core;
use crate::channel::Change;

/// The questions of a leader. One change at a time is asked for.
#[derive(Debug, Default)]
pub struct LivenessCheck {
    last_number: u64,
    current: Option<Question>,
}

#[derive(Debug)]
struct Question {
    change: Change,
    /// Identifies the heartbeats, so that answers to earlier ones do not count.
    number: u64,
    /// The ticks of the last heartbeats, and of the end.
    asked_at: u64,
    ends_at: u64,
    answered: BTreeSet<u64>,
}

/// What a leader knows of the members that would vote.
#[derive(Debug, PartialEq, Eq)]
pub enum Presence {
    /// A majority has answered.
    Majority,
    /// Ask again after the next event.
    Unknown,
    /// These members did not answer within the time. Without them, there is no majority.
    Silent(Vec<u64>),
}

impl LivenessCheck {
    /// Returns whether a majority of `voters` is there, and asks them if that is not known yet.
    ///
    /// They have `patience` ticks to answer. The question belongs to this change. While another change
    /// is asked for, the answer is `Unknown`.
    pub fn ask(&mut self, change: &Change, voters: &[u64], core: &mut Core, now: u64, patience: u64) -> Presence {
        let question = self.current.get_or_insert_with(|| {
            self.last_number += 1;
            let (change, number) = (change.clone(), self.last_number);
            Question { change, number, asked_at: 0, ends_at: now + patience, answered: BTreeSet::new() }
        });
        if question.change != *change {
            // The question is left over if its client has gone.
            if question.ends_at < now {
                self.current = None;
            }
            return Presence::Unknown;
        }
        let own = core.status().id;
        let is_silent = |id: &&u64| **id != own && !question.answered.contains(id);
        let silent: Vec<u64> = voters.iter().filter(is_silent).copied().collect();
        if silent.len() < voters.len().div_ceil(2) {
            self.current = None;
            return Presence::Majority;
        }
        if question.ends_at <= now {
            self.current = None;
            return Presence::Silent(silent);
        }
        // The network may lose a heartbeat, so each tick sends another one.
        if question.asked_at < now {
            question.asked_at = now;
            core.call_roll(question.number);
        }
        Presence::Unknown
    }

    /// Notes the answer to a heartbeat of this leader's term.
    pub fn heard(&mut self, answer: &Message) {
        if let Some(question) = &mut self.current
            && answer.context == question.number.to_le_bytes()[..]
        {
            question.answered.insert(answer.from);
        }
    }

    /// Forgets the question, because another member leads.
    pub fn leader_changed(&mut self) {
        self.current = None;
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::MessageType;

    use super::*;
    use crate::node::tests::{agree, new_core, settle};

    const PATIENCE: u64 = 10;

    /// Returns the leader of three members, two of which have just answered.
    fn leader() -> Core {
        let mut core = new_core(&[1, 2, 3], &[]);
        core.campaign();
        settle(&mut core, &[2, 3]);
        assert!(core.is_leader());
        core
    }

    /// Asks until the answer is known, one tick after the other. `up` are the members that answer.
    fn ask(
        liveness_check: &mut LivenessCheck,
        core: &mut Core,
        change: &Change,
        voters: &[u64],
        up: &[u64],
    ) -> Presence {
        for now in 1.. {
            let presence = liveness_check.ask(change, voters, core, now, PATIENCE);
            if presence != Presence::Unknown {
                return presence;
            }
            let heartbeats = core.turn().messages.into_iter().filter(|message| up.contains(&message.to));
            heartbeats.filter_map(|heartbeat| agree(&heartbeat)).for_each(|answer| liveness_check.heard(&answer));
        }
        unreachable!("the question ends after {PATIENCE} ticks")
    }

    #[test]
    fn only_members_that_answer_now_count() {
        let (mut core, mut liveness_check) = (leader(), LivenessCheck::default());
        let without_two = Change::Remove(2);
        assert_eq!(ask(&mut liveness_check, &mut core, &without_two, &[1, 3], &[2]), Presence::Silent(vec![3]));
        assert_eq!(ask(&mut liveness_check, &mut core, &without_two, &[1, 3], &[3]), Presence::Majority);
        let four = Change::Promote(4);
        assert_eq!(ask(&mut liveness_check, &mut core, &four, &[1, 2, 3, 4], &[2]), Presence::Silent(vec![3, 4]));
        assert_eq!(
            ask(&mut liveness_check, &mut core, &Change::Remove(2), &[1], &[]),
            Presence::Majority,
            "it is alone"
        );
    }

    /// Member 3 answered the heartbeats for an earlier change, and died.
    #[test]
    fn late_answer_to_an_earlier_question_does_not_count() {
        let (mut core, mut liveness_check) = (leader(), LivenessCheck::default());
        let change = Change::Remove(2);
        assert_eq!(liveness_check.ask(&change, &[1, 3], &mut core, 1, PATIENCE), Presence::Unknown);
        let heartbeat = core.turn().messages.into_iter().find(|message| message.to == 3).unwrap();
        assert_eq!(heartbeat.get_msg_type(), MessageType::MsgHeartbeat);
        liveness_check.leader_changed();
        assert_eq!(liveness_check.ask(&change, &[1, 3], &mut core, 2, PATIENCE), Presence::Unknown);
        liveness_check.heard(&agree(&heartbeat).unwrap());
        assert_eq!(liveness_check.ask(&change, &[1, 3], &mut core, 3, PATIENCE), Presence::Unknown);
    }
}
