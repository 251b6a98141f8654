//! A model of what the cluster may do by itself: demote a voter, record its size, and lower a limit.
//!
//! The model knows the flags of each process, the messages that reach each leader, and the committed
//! entries. It reads no state of a member. An entry may be proposed long before it is committed, so
//! the model judges it by what its leader could know when it first sent the entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raftkv_base::rare_paths::count_reached;
use raftkv_kv::settings::{DEAD_VOTER_TIMEOUT, HISTORY_BYTES, MemberSettings, Setting};
use raftkv_log::internal::cluster::{LogPosition, Process};
use serde_json::Value;
use tokio::time::Instant;

const VOTERS_MIN: usize = 3;
/// A leader measures time in ticks of up to 110 ms, and rounds at both ends.
const ROUNDING: Duration = Duration::from_millis(250);
/// A voter is down after this silence, whatever the leader's election timeout is.
const DOWN: Duration = Duration::from_secs(2);
/// A new limit is a write, which may wait for this long while the voters change.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(5);

type Checked = Result<(), String>;

#[derive(Default)]
pub struct Automation {
    /// The recorded size. After an upgrade, the cluster's may be larger.
    size: usize,
    /// When the last change of the voters was proposed.
    voters_since: Option<Instant>,
    /// The settings of each member by boot, from the last start that the log knows. A leader may know
    /// any of them. An old version has none.
    starts: BTreeMap<u64, BTreeMap<u64, MemberSettings>>,
    /// The members whose removal an operator has requested.
    may_leave: BTreeSet<u64>,
    terms: BTreeMap<u64, Term>,
    sent_at: BTreeMap<LogPosition, Instant>,
    notices: BTreeMap<LogPosition, Value>,
    /// The lowest permitted limits of the history so far, each with its end.
    past_history_limits: Vec<(u64, Instant)>,
}

struct Term {
    began: Instant,
    leader: Option<u64>,
    /// When the messages of each member have reached the leader.
    heard: BTreeMap<u64, Vec<Instant>>,
    /// A paused leader counts no silence.
    was_paused: bool,
}

impl Automation {
    pub fn new(initial_members: usize) -> Self {
        Automation { size: initial_members, ..Automation::default() }
    }

    pub fn started(&mut self, id: u64, process: &Process) {
        self.starts.entry(id).or_default().insert(process.boot, process.profile.settings.clone());
    }

    pub fn may_leave(&mut self, id: u64) {
        self.may_leave.insert(id);
    }

    pub fn paused(&mut self, id: u64) {
        if let Some(term) = self.last_term_of(id) {
            term.was_paused = true;
        }
    }

    pub fn sent(&mut self, message: &Message) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgRequestVote};
        if !matches!(message.msg_type, MsgRequestVote | MsgAppend | MsgHeartbeat) {
            return;
        }
        let now = Instant::now();
        let new = Term { began: now, leader: None, heard: BTreeMap::new(), was_paused: false };
        let term = self.terms.entry(message.term).or_insert(new);
        if message.msg_type != MsgRequestVote {
            term.leader = Some(message.from);
        }
        for entry in &message.entries {
            let position = LogPosition { term: entry.term, index: entry.index };
            self.sent_at.entry(position).or_insert(now);
            if is_notice(entry) {
                let read = || serde_json::from_slice(&entry.data).expect("a notice is JSON");
                self.notices.entry(position).or_insert_with(read);
            }
        }
    }

    pub fn delivered(&mut self, message: &Message) {
        if let Some(term) = self.last_term_of(message.to) {
            term.heard.entry(message.from).or_default().push(Instant::now());
        }
    }

    fn last_term_of(&mut self, leader: u64) -> Option<&mut Term> {
        self.terms.values_mut().rfind(|term| term.leader == Some(leader))
    }

    /// Checks a committed entry without writes. `voters` are those before it.
    pub fn committed(&mut self, position: LogPosition, voters: &BTreeSet<u64>) -> Checked {
        self.past_history_limits.push((self.lowest_permitted(HISTORY_BYTES, voters), Instant::now()));
        let Some(notice) = self.notices.remove(&position) else { return Ok(()) };
        if let (Some(id), Some(boot)) = (notice["member"]["id"].as_u64(), notice["member"]["process"]["boot"].as_u64())
        {
            self.starts.entry(id).or_default().retain(|known, _| *known >= boot);
        }
        notice["size"]["voters"].as_u64().map_or(Ok(()), |size| self.record_size(position, size as usize, voters))
    }

    fn record_size(&mut self, position: LogPosition, size: usize, voters: &BTreeSet<u64>) -> Checked {
        count_reached("automation: the size is recorded");
        self.check_versions()?;
        if size != voters.len() {
            return Err(format!("the size {size} is recorded for the voters {voters:?}"));
        }
        // While demotions are off, the size follows the default timeout.
        let timeout = self.timeout(voters).min(Duration::from_secs(300));
        let term = &self.terms[&position.term];
        let since = self.voters_since.map_or(term.began, |changed| changed.max(term.began));
        for id in voters.iter().filter(|id| Some(**id) != term.leader) {
            let silences = term.silences(*id, since, self.sent_at[&position]);
            // A voter still counts as up at the start of a long silence.
            let periods = silences.split_inclusive(|silence| *silence > DOWN && !term.was_paused);
            let length = |period: &[Duration]| period.iter().map(|silence| DOWN.min(*silence)).sum::<Duration>();
            let up = periods.map(length).max().unwrap_or_default();
            if up + ROUNDING < timeout {
                return Err(format!("the size is recorded after member {id} was up for {up:?} of {timeout:?}"));
            }
        }
        self.size = size;
        Ok(())
    }

    /// Checks a committed demotion. `voters` include the member.
    pub fn demoted(&mut self, position: LogPosition, id: u64, voters: &BTreeSet<u64>) -> Checked {
        count_reached("automation: a voter is demoted");
        self.check_versions()?;
        if voters.len() <= self.size.max(VOTERS_MIN) {
            return Err(format!("member {id} of the voters {voters:?} is demoted, but the size is {}", self.size));
        }
        let (term, timeout) = (&self.terms[&position.term], self.timeout(voters));
        let silence = term.silences(id, term.began, self.sent_at[&position]).into_iter().max().unwrap_or_default();
        if silence + ROUNDING < timeout {
            return Err(format!("member {id} is demoted after a silence of {silence:?} instead of {timeout:?}"));
        }
        self.voters_changed(position);
        Ok(())
    }

    pub fn voters_changed(&mut self, position: LogPosition) {
        self.voters_since = Some(self.sent_at[&position]);
    }

    /// Checks a committed removal, after which this many voters remain.
    pub fn removed(&mut self, id: u64, voters: usize) -> Checked {
        self.size = self.size.min(voters);
        self.starts.remove(&id);
        if self.may_leave.contains(&id) { Ok(()) } else { Err(format!("member {id} is removed without a request")) }
    }

    /// Checks a committed entry that has lowered the limit of the history.
    pub fn history_lowered(&self, position: LogPosition, limit: u64, voters: &BTreeSet<u64>) -> Checked {
        count_reached("automation: the history limit is lowered");
        // A single voter sends no entries.
        let sent_at = self.sent_at.get(&position).copied().unwrap_or_else(Instant::now);
        let recent = self.past_history_limits.iter().filter(|(_, end)| *end + REQUEST_TIMEOUT_MAX >= sent_at);
        let wanted = recent.map(|(limit, _)| *limit).fold(self.lowest_permitted(HISTORY_BYTES, voters), u64::min);
        if limit < wanted {
            return Err(format!("the history is limited to {limit} bytes, but a voter wants {wanted}"));
        }
        Ok(())
    }

    /// Checks that no member holds the new rules back.
    fn check_versions(&self) -> Checked {
        let mut members = self.starts.iter().filter(|(id, _)| !self.may_leave.contains(id));
        match members.find(|(_, starts)| starts.values().all(MemberSettings::is_empty)) {
            Some((id, _)) => Err(format!("a new rule applies, but member {id} has the old version")),
            None => Ok(()),
        }
    }

    fn timeout(&self, voters: &BTreeSet<u64>) -> Duration {
        Duration::from_millis(self.lowest_permitted(DEAD_VOTER_TIMEOUT, voters))
    }

    /// Returns the lowest value of a setting that a leader may take for the voters' agreement.
    fn lowest_permitted(&self, name: &str, voters: &BTreeSet<u64>) -> u64 {
        let wanted = |id: &u64| self.announced(*id, name).map(|setting| setting.value).min().unwrap_or(u64::MAX);
        // A single voter can promote a learner before any message shows it.
        let capping = self.starts.keys().filter(|id| voters.contains(id) || voters.len() == 1);
        let caps = capping.flat_map(|id| self.announced(*id, name)).filter_map(|setting| setting.cap);
        caps.fold(voters.iter().map(wanted).max().unwrap_or(u64::MAX), u64::min)
    }

    fn announced(&self, id: u64, name: &str) -> impl Iterator<Item = &Setting> {
        self.starts.get(&id).into_iter().flat_map(BTreeMap::values).filter_map(move |settings| settings.get(name))
    }
}

impl Term {
    /// Returns the pauses between the messages of a member in this period.
    fn silences(&self, id: u64, since: Instant, until: Instant) -> Vec<Duration> {
        let mut times = vec![since];
        times.extend(self.heard.get(&id).into_iter().flatten().filter(|at| (since..until).contains(at)));
        times.push(until);
        times.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }
}

fn is_notice(entry: &Entry) -> bool {
    entry.entry_type == EntryType::EntryNormal && entry.context.is_empty() && !entry.data.is_empty()
}
