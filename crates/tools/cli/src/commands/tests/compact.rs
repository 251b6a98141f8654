//! The step of an erasure that discards the names of deleted keys. The process tests cover the
//! steps that take a minute.

use super::*;
use crate::commands::compact::discard_names;

const NAME: &str = "users/ann@example.org";

fn put(key: &str) -> Value {
    json!({ "put": { "key": key, "value": "value" } })
}

impl Member {
    /// Creates the key `NAME`, and deletes it before `others` in one revision, which this returns.
    fn delete_name(&self, others: impl IntoIterator<Item = Value>) -> u64 {
        self.write([put(NAME)]);
        self.write([json!({ "delete": { "key": NAME } })].into_iter().chain(others))
    }

    /// Compacts as an erasure does, and returns the revision of the last compaction.
    fn discard(&self, revision: u64) -> Result<Option<u64>, String> {
        self.runtime.block_on(async {
            let mut compacted = self.client.compact(revision).await.ok().map(|()| revision);
            discard_names(&self.client, Some(revision), &mut compacted).await.map_err(|error| error.to_string())?;
            Ok(compacted)
        })
    }

    fn has_name(&self) -> bool {
        let page = self.runtime.block_on(self.client.history(&Range::Key(NAME.into()), None, 1, None));
        !page.unwrap().changes.is_empty()
    }

    fn set_alarm(&self, action: &str) {
        let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
        let url = format!("{}/v3/maintenance/alarm", self.server.addresses().client_url);
        agent.post(url).send(json!({ "action": action, "memberID": 1, "alarm": "NOSPACE" }).to_string()).unwrap();
    }
}

/// The deletion is not on the first page of its revision's changes.
#[test]
fn last_deletion_gets_a_later_revision() {
    let member = Member::start();
    let deleted = member.delete_name((0..120).map(|n| put(&format!("other/{n}"))));
    assert_eq!(member.discard(deleted), Ok(Some(deleted + 1)));
    assert!(!member.has_name());
}

#[test]
fn existing_later_revision_needs_no_write() {
    let member = Member::start();
    let deleted = member.delete_name([]);
    let later = member.write([put("later")]);
    member.set_alarm("ACTIVATE");
    assert_eq!(member.discard(deleted), Ok(Some(later)));
    assert!(!member.has_name());
    assert_eq!(member.discard(later), Ok(None), "a revision without a deletion stays readable");
}

#[test]
fn full_store_keeps_names_until_a_write_fits() {
    let mut member = Member::start();
    let deleted = member.delete_name([]);
    member.set_alarm("ACTIVATE");
    let patient = member.client.clone();
    member.client = patient.clone().timeout(std::time::Duration::from_secs(3));
    let error = member.discard(deleted).unwrap_err();
    assert!(error.contains("requires a later write") && member.has_name(), "{error}");

    member.client = patient;
    member.set_alarm("DEACTIVATE");
    assert_eq!(member.discard(deleted), Ok(Some(deleted + 1)));
    assert!(!member.has_name());
}

/// Without a compaction, the name would stay in the summary of the deletions.
#[test]
fn moment_before_the_history_still_compacts() {
    let mut config = Config::temporary();
    config.history_bytes = Some(32 << 20);
    let member = Member::with_config(config);
    let deleted = member.delete_name([]);
    while member.runtime.block_on(member.client.status()).unwrap().compacted <= deleted {
        member.runtime.block_on(member.client.put("filler", vec![7; 1 << 20]).into_future()).unwrap();
    }
    let oldest = member.runtime.block_on(member.client.status()).unwrap().compacted;
    let mut compacted = None;
    member.runtime.block_on(discard_names(&member.client, None, &mut compacted)).unwrap();
    assert_eq!(compacted, Some(oldest));
}
