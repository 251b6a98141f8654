//! `raftkv recover`.

mod survivor;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use raftkv_config::kind::Declare;
use raftkv_data_dir::member_directory::find_store;
use raftkv_log::Tls;
use raftkv_tls::{KeyFiles, Keyring, PeerFiles, PeerNames, SecretSource, TlsSources};
use tokio::sync::watch;

use self::survivor::Survivor;
use super::restore::{NewCluster, next_steps};
use crate::confirm::Confirmation;
use crate::error::{CommandError, Result, succeed};

const EXAMPLES: &str = "\
Use this only if a majority of the members is permanently lost. If their disks still exist, move them to other machines
instead, which loses no data. The command refuses to run while it can reach a quorum. In a secured cluster, it
needs the secret or the peer certificate for that check.

If several members survive, choose the directory with the highest term, then the highest entry index:
  raftkv inspect /var/lib/raftkv

No flags need to change:
  1. Stop all members, and move the other data directories aside.
     With etcd's flags, follow \"Rejoining\" in `raftkv restore --help` instead.
  2. raftkv recover --data-dir /var/lib/raftkv
  3. Start that member with its usual flags. Once it is ready, start the others.";

/// Start a new cluster from one surviving data directory after quorum is permanently lost
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Recover {
    /// The data directory of a stopped member
    ///
    /// This works even if the member refuses to start with it. If the member has moved its data to
    /// set-aside/ and has not rejoined, the recovery uses that data.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    #[command(flatten)]
    confirmation: Confirmation,

    #[command(flatten)]
    new_cluster: NewCluster,

    #[command(flatten, next_help_heading = "Security")]
    security: PeerSecurity,
}

// The server's flags for connections between members.
#[derive(Debug, Args)]
struct PeerSecurity {
    /// File with the cluster secret, or set RAFTKV_SECRET [env: RAFTKV_SECRET_FILE]
    #[arg(long, protective(), value_name = "FILE", env = "RAFTKV_SECRET_FILE")]
    secret_file: Option<PathBuf>,

    /// The member's certificate chain for its peers [env: RAFTKV_PEER_TLS_CERT]
    #[arg(long, protective(), value_name = "FILE", env = "RAFTKV_PEER_TLS_CERT")]
    #[arg(requires_all = ["peer_tls_key", "peer_tls_ca"])]
    peer_tls_cert: Option<PathBuf>,

    /// Private key of --peer-tls-cert [env: RAFTKV_PEER_TLS_KEY]
    #[arg(long, protective(), value_name = "FILE", env = "RAFTKV_PEER_TLS_KEY", requires = "peer_tls_cert")]
    peer_tls_key: Option<PathBuf>,

    /// CAs of the members' certificates [env: RAFTKV_PEER_TLS_CA]
    #[arg(long, protective(), value_name = "FILE", env = "RAFTKV_PEER_TLS_CA", requires = "peer_tls_cert")]
    peer_tls_ca: Option<PathBuf>,
}

impl PeerSecurity {
    /// Returns the TLS settings for asking the former peers whether they have a quorum.
    ///
    /// The settings accept plain connections and any host name, because a corrupt log may lack
    /// members. That is safe: a false report can only block the recovery.
    fn load(self) -> Result<Tls, raftkv_tls::Error> {
        let peer = match (self.peer_tls_cert, self.peer_tls_key, self.peer_tls_ca) {
            (Some(certificate), Some(key), Some(ca)) => Some(PeerFiles { own: KeyFiles { certificate, key }, ca }),
            _ => None,
        };
        let sources =
            TlsSources { secret: SecretSource::find(self.secret_file.as_deref()), peer, ..TlsSources::default() };
        let keyring = Keyring::load(sources, Arc::new(PeerNames::all()))?;
        let (_, credentials) = watch::channel(Arc::new(keyring.credentials(&BTreeSet::new())?));
        Ok(Tls { credentials, allows_plain: true, ..Tls::default() })
    }
}

impl Recover {
    pub fn run(self) -> Result<()> {
        let store = find_store(&self.data_dir).map_err(CommandError::Failed)?;
        if let Some(old) = raftkv_log::offline::finish_recovery(&store).map_err(CommandError::failed)? {
            let old = old.display();
            return succeed(format_args!("the interrupted recovery is now complete; the old files are in {old}"));
        }
        let tls = self.security.load()?;
        let survivor = Survivor::open(&store).map_err(CommandError::failed)?;
        survivor.check_quorum_is_lost(&tls).map_err(CommandError::failed)?;
        explain(&survivor)
            .map_err(|error| CommandError::Failed(format!("cannot print the data loss warning: {error}")))?;
        self.confirmation.ask("recovery")?;
        let (summary, old) = survivor.recover(self.new_cluster.first_revision()).map_err(CommandError::failed)?;
        let next_steps = next_steps(&self.data_dir);
        succeed(format_args!("{summary} recovered; {next_steps}\nThe old files are in {}.", old.display()))
    }
}

/// Explains what may be lost.
fn explain(survivor: &Survivor) -> io::Result<()> {
    let member = survivor.directory.member();
    let position = survivor.salvaged.position();
    let mut others: Vec<String> =
        survivor.salvaged.members().iter().filter(|other| other.id != member).map(describe).collect();
    let mut err = io::stderr().lock();
    for corruption in &survivor.salvaged.corruption {
        writeln!(err, "Corruption: {corruption}")?;
    }
    if !survivor.salvaged.corruption.is_empty() {
        writeln!(err, "Writes after the corruption may be missing. Another directory or a backup may have more.")?;
        others.push("any that joined after the corruption".to_owned());
    }
    writeln!(
        err,
        "This bootstraps a new cluster with the data of member {member} in {}, up to entry {} of term {}.\n\
         - Acknowledged writes that only the lost members had are lost.\n\
         - The other members must stay stopped: {}.\n\
           Each one shuts down when it contacts the new cluster. Those that cannot reach it may still form a quorum \
           and\n\
           accept writes that this cluster will never have.\n\
         - They can rejoin without their data. The steps are printed after the recovery.",
        survivor.directory.source().display(),
        position.index,
        position.term,
        if others.is_empty() { "there are none".to_owned() } else { others.join(", ") }
    )
}

/// Describes a member by its ID and its peer addresses.
fn describe(member: &raftkv_log::Member) -> String {
    let urls: Vec<String> = member.urls.iter().map(raftkv_log::PeerUrl::authority).collect();
    format!("member {} at {}", member.id, urls.join(" and "))
}
