//! Constructors and methods of the log's types that only tests need.

use raftkv_channels::{Leadership, Payload, ProposeSender};
use raftkv_cluster::settings::{Setting, SharedSettings};
use raftkv_cluster::{LogPosition, MemberId};
use raftkv_net::Tls;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::apply::{SharedState, View};
use crate::{Entry, Handle, PeerUrl, StateMachine};

impl<'a> Entry<'a> {
    /// Returns the entry that holds these writes.
    pub fn new(position: LogPosition, payload: &'a Payload) -> Self {
        Entry { position, payload }
    }
}

impl<S: StateMachine> Handle<S> {
    /// Creates a handle for member 1 from the ends of its channels.
    pub fn new(
        propose_channel: ProposeSender<S::Output>,
        leadership: watch::Receiver<Leadership>,
        view: View<S>,
        own_urls: Vec<PeerUrl>,
    ) -> Self {
        let (_, settings) = watch::channel(SharedSettings::default());
        Handle {
            is_new_member: false,
            id: MemberId(1),
            batcher: propose_channel.clone(),
            propose_channel,
            in_flight: TaskTracker::new(),
            leadership,
            settings,
            view,
            own_urls: own_urls.into(),
            tls: Tls::default(),
        }
    }

    /// Returns the sending end of the propose channel.
    pub fn propose_channel(&self) -> ProposeSender<S::Output> {
        self.propose_channel.clone()
    }

    /// Returns the value of the last [`crate::internal::report_watchers`].
    pub fn has_watchers(&self) -> bool {
        self.view.cells.to_node.has_watchers.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns a handle that sees only this shared setting.
    pub fn with_setting(self, name: &str, value: u64) -> Self {
        let own = [(name.to_owned(), Setting::new(value))].into();
        let (_, settings) = watch::channel(SharedSettings { own, ..SharedSettings::default() });
        self.with_settings(settings)
    }

    /// Returns a handle that sees these voters and their settings.
    pub fn with_settings(self, settings: watch::Receiver<SharedSettings>) -> Self {
        Handle { settings, ..self }
    }
}

impl<S> SharedState<S> {
    /// Changes the state outside of the log, as faulty memory or a bug would.
    pub fn tamper<T>(&self, change: impl FnOnce(&mut S) -> T) -> T {
        change(&mut self.state_mut())
    }
}
