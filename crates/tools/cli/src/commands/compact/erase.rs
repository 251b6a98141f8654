//! Checks all members before an erasure, and then has them replace their files. See
//! `docs/design/storage.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use raftkv_base::counted;
use raftkv_client::{Client, Error, Member, MemberId, Status};
use tokio::time::sleep;

use crate::error::{CommandError, Result, warn, without_outcome};

/// A member checks for copies of older data once per second. The command waits this long before it
/// reads a member's status, in case the operator has just deleted such a copy.
const STATUS_DELAY: Duration = Duration::from_secs(2);

/// How often the command checks on a member that is erasing its files.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Tells the operator why an erasure soon after a write takes long.
const WAIT_NOTE: &str = "if the deleted data was written in the last minute, this waits up to 60 s until the results \
                         that are stored for retries expire, because they could reveal it";

/// An erasure that has passed its checks.
#[derive(Default)]
pub struct Erasure {
    cluster_id: String,
    members: Vec<ReachedMember>,
    /// The reasons why deleted data may remain.
    pub failures: Vec<String>,
    /// The notes on what the erasure does not cover. They are appended to the last line of output.
    pub caveats: String,
}

/// A member that has responded, with a client that sends requests only to it.
struct ReachedMember {
    client: Client,
    status: Status,
}

impl Erasure {
    /// Checks all members, without changing anything. Fails if a member is unreachable or has a
    /// copy of older data.
    pub async fn check(client: &Client) -> Result<Self> {
        warn("checking that all members can erase their files");
        sleep(STATUS_DELAY).await;
        let members = client.members().await?;
        let mut erasure = Erasure { cluster_id: client.cluster_id().await?, ..Erasure::default() };
        erasure.add(client, &members).await;
        let verdict = client.verdict().await?;
        if !erasure.failures.is_empty() {
            let failures = erasure.failures.join("; ");
            return Err(CommandError::Failed(format!("nothing was compacted or erased: {failures}")));
        }

        // Warn about problems now. A member reports a failed erasure only after a minute, and
        // cannot name the cause if it lies with another member.
        for problem in verdict.problems {
            warn(format_args!("the cluster has a problem, which may make the erasure fail: {}", problem.cause));
        }
        if erasure.members.iter().any(|member| member.status.backup.is_some()) {
            erasure.caveats += "; the cluster's backups still have the data";
        }
        Ok(erasure)
    }

    /// Adds the members that pass their checks, and records a failure for each of the others.
    async fn add(&mut self, client: &Client, members: &[Member]) {
        let reached = join_all(members.iter().map(|member| reach(client, member, members, &self.cluster_id))).await;
        for (member, reached) in members.iter().zip(reached) {
            match reached.and_then(|reached| check_member(member, reached)) {
                Ok(reached) => self.members.push(reached),
                Err(why) => self.failures.push(format!("member {} {why}", member.id)),
            }
        }
    }

    /// Erases the files of all members, including members that join in the meantime. The history
    /// must already be compacted up to `moment`.
    pub async fn run(mut self, client: &Client, moment: &str) -> Result<()> {
        let mut erased = BTreeSet::new();
        while !self.members.is_empty() {
            let members = std::mem::take(&mut self.members);
            warn(format_args!("erasing the files of {}; {WAIT_NOTE}", counted(members.len(), "member")));
            // Each member may first wait for stored results to expire. So all members start at the
            // same time, and their waits overlap.
            for (member, remaining) in members.iter().zip(join_all(members.iter().map(ReachedMember::erase)).await) {
                let remaining = remaining.unwrap_or_else(|error| vec![error.to_string()]);
                let id = member.id();
                self.failures.extend(remaining.iter().map(|why| format!("member {id} is not erased: {why}")));
                if remaining.is_empty() {
                    erased.insert(id);
                }
            }
            if self.failures.is_empty() {
                match client.members().await {
                    Ok(mut joined) => {
                        joined.retain(|member| !erased.contains(&member.id));
                        self.add(client, &joined).await;
                    }
                    Err(error) => self.failures.push(format!("cannot check for new members: {error}")),
                }
            }
        }

        let members = counted(erased.len(), "member");
        let caveats = self.caveats;
        if self.failures.is_empty() {
            warn(format_args!(
                "erased the keys and values deleted up to {moment} from the files of {members}{caveats}"
            ));
            return Ok(());
        }
        if !erased.is_empty() {
            self.failures.push(format!("the deleted values are gone from the files of {members}"));
        }
        Err(CommandError::Failed(format!(
            "the erasure is incomplete and must be repeated: {}{caveats}",
            self.failures.join("; ")
        )))
    }
}

/// Checks that nothing keeps a member from erasing its files. The error is the rest of a sentence,
/// which the caller prefixes with "member ID".
fn check_member(member: &Member, reached: ReachedMember) -> Result<ReachedMember, String> {
    let copies = &reached.status.node.set_aside;
    if !copies.is_empty() {
        return Err(format!("has a copy of older data; delete {}", copies.join(" and ")));
    }
    match member.health.as_deref() {
        // A full disk is acceptable, because an erasure is a way to free space.
        None | Some("healthy" | "full_disk") => Ok(reached),
        Some(health) => Err(format!("cannot catch up, because its health is \"{health}\"; see `raftkv status`")),
    }
}

/// Connects to `member`, which is one of `members`. The error has the same form as those of
/// [`check_member`].
///
/// A load balancer's URL reaches the member only by chance. So this prefers the member's own URLs,
/// then the endpoints, and last the URLs that several members advertise.
async fn reach(
    client: &Client,
    member: &Member,
    members: &[Member],
    cluster_id: &str,
) -> Result<ReachedMember, String> {
    let is_advertised = |url: &String| members.iter().any(|listed| listed.client_urls.contains(url));
    let other_endpoints = client.endpoints().iter().filter(|url| !member.client_urls.contains(url));
    let mut urls = Vec::from_iter(member.client_urls.iter().chain(other_endpoints));
    urls.sort_by_key(|url| members.iter().filter(|other| other.client_urls.contains(url)).count() > 1);
    let attempts = urls.iter().map(async |url| {
        let client = client.for_member(url)?;
        Ok::<_, CommandError>(ReachedMember { status: client.status_at(0).await?, client })
    });

    let mut reasons = Vec::new();
    for (url, attempt) in urls.iter().zip(join_all(attempts).await) {
        match attempt {
            Ok(reached) if reached.status.node.cluster_id.as_deref() != Some(cluster_id) => {
                reasons.push(format!("{url} does not belong to this cluster"));
            }
            Ok(reached) if reached.id() == member.id => return Ok(reached),
            Ok(reached) if member.client_urls.contains(url) => {
                reasons.push(format!("{url} leads to member {}", reached.id()));
            }
            Ok(_) => {}
            // The failure of another member's URL is reported for that member.
            Err(_) if is_advertised(url) && !member.client_urls.contains(url) => {}
            Err(error) => reasons.push(without_outcome(&error)),
        }
    }
    if member.client_urls.is_empty() {
        reasons.push("it has not advertised a client URL yet".to_owned());
    }
    Err(format!("cannot be reached ({}); fix the connection, or add its URL to --endpoints", reasons.join("; ")))
}

impl ReachedMember {
    fn id(&self) -> MemberId {
        self.status.node.id
    }

    /// Erases the member's files. Returns the places where deleted data may remain.
    async fn erase(&self) -> Result<Vec<String>> {
        let erasure = tokio::select! {
            erasure = self.client.erase() => erasure?,
            error = self.watch() => return Err(CommandError::Failed(format!("it has stopped responding: {error}"))),
        };
        if erasure.member != self.id() {
            let other = erasure.member;
            return Ok(vec![format!(
                "a load balancer chose member {other}; list each member's own URL in --endpoints"
            )]);
        }
        Ok(erasure.remaining)
    }

    /// Probes the member, and prints a warning while it is not ready. Completes if the member stops
    /// responding. A timeout for the erasure would not work: a large snapshot takes a long time, so
    /// a timeout could not tell a busy member from a frozen member.
    async fn watch(&self) -> Error {
        loop {
            sleep(PROBE_INTERVAL).await;
            if let Err(error) = self.client.ready(0).await {
                warn(format_args!("waiting for member {}: {error}", self.id()));
                if let Err(error) = self.client.status().await {
                    return error;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
