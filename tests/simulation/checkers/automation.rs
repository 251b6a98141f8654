//! A model of what the cluster may do by itself: it lowers a limit only if all voters agree, and it
//! never removes a member.
//!
//! The model knows the flags of each process, and the committed entries. It reads no state of a
//! member. An entry may be proposed long before it is committed, so the model judges it by what its
//! leader could know when it first sent the entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::{LogPosition, Process};
use raftkv_store::settings::{HISTORY_BYTES, MemberSettings, Setting};
use serde_json::Value;
use tokio::time::Instant;

/// A new limit is a write, which may wait for this long while the voters change.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(5);

type Checked = Result<(), String>;

#[derive(Default)]
pub struct Automation {
    /// The settings of each member by boot, from the last start that the log knows. A leader may know
    /// any of them.
    starts: BTreeMap<u64, BTreeMap<u64, MemberSettings>>,
    /// The members whose removal an operator has requested.
    may_leave: BTreeSet<u64>,
    sent_at: BTreeMap<LogPosition, Instant>,
    notices: BTreeMap<LogPosition, Value>,
    /// The lowest permitted limits of the history so far, each with its end.
    past_history_limits: Vec<(u64, Instant)>,
}

impl Automation {
    pub fn started(&mut self, id: u64, process: &Process) {
        self.starts.entry(id).or_default().insert(process.boot, process.profile.settings.clone());
    }

    pub fn may_leave(&mut self, id: u64) {
        self.may_leave.insert(id);
    }

    pub fn sent(&mut self, message: &Message) {
        if message.msg_type != MessageType::MsgAppend {
            return;
        }
        let now = Instant::now();
        for entry in &message.entries {
            let position = LogPosition { term: entry.term, index: entry.index };
            self.sent_at.entry(position).or_insert(now);
            if is_notice(entry) {
                let read = || serde_json::from_slice(&entry.data).expect("a notice is JSON");
                self.notices.entry(position).or_insert_with(read);
            }
        }
    }

    /// Records a committed entry without writes. `voters` are those before it.
    pub fn committed(&mut self, position: LogPosition, voters: &BTreeSet<u64>) {
        self.past_history_limits.push((self.lowest_permitted(HISTORY_BYTES, voters), Instant::now()));
        let Some(notice) = self.notices.remove(&position) else { return };
        if let (Some(id), Some(boot)) = (notice["member"]["id"].as_u64(), notice["member"]["process"]["boot"].as_u64())
        {
            self.starts.entry(id).or_default().retain(|known, _| *known >= boot);
        }
    }

    /// Checks a committed removal.
    pub fn removed(&mut self, id: u64) -> Checked {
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

fn is_notice(entry: &Entry) -> bool {
    entry.entry_type == EntryType::EntryNormal && entry.context.is_empty() && !entry.data.is_empty()
}
