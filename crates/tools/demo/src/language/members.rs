//! Finds the member that a command names, by its ID or as `leader`.

use std::collections::BTreeMap;

/// The members of a cluster at the moment of a command.
pub struct Members {
    pub states: BTreeMap<u64, ProcessState>,
    /// The running leader with the highest term. Another one may not know yet that it was deposed.
    pub leader: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProcessState {
    Running,
    Frozen,
    Down,
}

/// Where and how a request is sent: the `[at N] [&]` at the end of its command.
#[derive(Clone, Copy)]
pub struct RequestTarget {
    pub member: u64,
    pub is_background: bool,
}

impl Members {
    /// Returns the ID of the member that `word` names.
    pub fn find(&self, word: &str) -> Result<u64, String> {
        if word == "leader" {
            return self.leader.ok_or("no leader is known at the moment; name a member by its ID".to_owned());
        }
        if let Ok(id) = word.parse()
            && self.states.contains_key(&id)
        {
            return Ok(id);
        }
        let ids = Vec::from_iter(self.states.keys().map(u64::to_string));
        Err(format!("there is no member {word}; use {} or leader", ids.join(", ")))
    }

    pub fn find_all(&self, words: &[&str]) -> Result<Vec<u64>, String> {
        words.iter().map(|word| self.find(word)).collect()
    }

    /// Like [`Members::find`], for a command that has an effect only in these states.
    pub fn find_in(&self, word: &str, states: &[ProcessState]) -> Result<u64, String> {
        let id = self.find(word)?;
        match self.states[&id] {
            state if states.contains(&state) => Ok(id),
            ProcessState::Running => Err(format!("member {id} is already running")),
            ProcessState::Frozen => Err(format!("member {id} is frozen; `thaw {id}` lets it continue")),
            ProcessState::Down => Err(format!("member {id} is down; `start {id}` starts it")),
        }
    }

    /// Splits `[at N] [&]` off the arguments of a request.
    pub fn split_target<'a>(&self, arguments: &'a [&'a str]) -> Result<(&'a [&'a str], RequestTarget), String> {
        let (arguments, is_background) = match arguments {
            [rest @ .., "&"] => (rest, true),
            _ => (arguments, false),
        };
        let (arguments, member) = match arguments {
            [rest @ .., "at", member] => (rest, self.find_in(member, &[ProcessState::Running, ProcessState::Frozen])?),
            _ => (arguments, self.default_target()?),
        };
        Ok((arguments, RequestTarget { member, is_background }))
    }

    /// Returns the leader. Without a leader, returns a running member, where the request then waits
    /// for an election.
    fn default_target(&self) -> Result<u64, String> {
        let running = self.states.keys().copied().find(|id| self.states[id] == ProcessState::Running);
        self.leader.or(running).ok_or("no member is running; use `start` or `thaw`".to_owned())
    }
}
