//! A timer with microsecond precision, for the requests of an open loop, which follow a schedule.
//! Tokio's timer counts whole milliseconds, which is longer than a read takes. On Linux this timer
//! uses a timerfd. Each timerfd is an open file, so all clients of a thread share one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio_util::task::AbortOnDropHandle;

#[cfg(target_os = "linux")]
use self::linux::SystemTimer;
#[cfg(not(target_os = "linux"))]
use self::portable::SystemTimer;

/// A handle to the timer of a thread.
#[derive(Debug, Clone)]
pub struct ThreadTimer {
    queue: Rc<AlarmQueue>,
    /// Ends when the last handle is dropped.
    _task: Rc<AbortOnDropHandle<()>>,
}

impl ThreadTimer {
    /// Starts the timer's task. Must be called on a `LocalSet`.
    pub fn start() -> io::Result<Self> {
        let system = SystemTimer::new()?;
        let queue = Rc::new(AlarmQueue::default());
        let task = spawn_local(wake_when_due(system, queue.clone()));
        Ok(ThreadTimer { queue, _task: Rc::new(AbortOnDropHandle::new(task)) })
    }

    /// Returns at `instant` or shortly after it. The future can be dropped at any time.
    pub async fn sleep_until(&self, instant: Instant) {
        if Instant::now() < instant {
            self.queue.alarm_at(instant).notified().await;
        }
    }
}

#[derive(Debug, Default)]
struct AlarmQueue {
    /// An alarm stays until it is due, so a client that resumes an interrupted wait reuses it.
    alarms: RefCell<BTreeMap<Instant, Rc<Notify>>>,
    /// Notified when a new alarm is due before all others.
    first_changed: Notify,
}

impl AlarmQueue {
    fn alarm_at(&self, instant: Instant) -> Rc<Notify> {
        let mut alarms = self.alarms.borrow_mut();
        if alarms.first_key_value().is_none_or(|(first, _)| instant < *first) {
            self.first_changed.notify_one();
        }
        alarms.entry(instant).or_default().clone()
    }
}

/// Wakes each task in the queue when it is due. Never returns.
async fn wake_when_due(mut timer: SystemTimer, queue: Rc<AlarmQueue>) {
    loop {
        let first = queue.alarms.borrow().first_key_value().map(|(instant, _)| *instant);
        match first {
            None => queue.first_changed.notified().await,
            Some(due) if due <= Instant::now() => {
                queue.alarms.borrow_mut().remove(&due).expect("the alarm exists").notify_waiters()
            }
            Some(due) => tokio::select! {
                () = queue.first_changed.notified() => {}
                () = timer.sleep_until(due) => {}
            },
        }
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::os::fd::OwnedFd;
    use std::time::{Duration, Instant};

    use rustix::io::read;
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
    };
    use tokio::io::Interest;
    use tokio::io::unix::AsyncFd;

    #[derive(Debug)]
    pub struct SystemTimer(AsyncFd<OwnedFd>);

    impl SystemTimer {
        #[allow(
            deprecated,
            reason = "the replacement is unsafe, for types that can close their descriptor; OwnedFd keeps it open"
        )]
        pub fn new() -> io::Result<Self> {
            let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
            Ok(SystemTimer(AsyncFd::with_interest(timer, Interest::READABLE)?))
        }

        /// Returns at `instant` or after it. The future can be dropped at any time.
        pub async fn sleep_until(&mut self, instant: Instant) {
            if self.wait_for_timerfd(instant).await.is_err() {
                // Tokio's timer wakes up to a millisecond late, which only makes the load less
                // even.
                tokio::time::sleep_until(instant.into()).await;
            }
        }

        async fn wait_for_timerfd(&mut self, instant: Instant) -> io::Result<()> {
            let left = instant.saturating_duration_since(Instant::now());
            // Zero would disarm the timer.
            let it_value = Timespec::try_from(left.max(Duration::from_nanos(1))).map_err(io::Error::other)?;
            let it_interval = Timespec::default();
            timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &Itimerspec { it_interval, it_value })?;
            self.0.async_io(Interest::READABLE, |timer| read(timer, &mut [0_u8; 8]).map_err(io::Error::from)).await?;
            Ok(())
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod portable {
    use std::io;
    use std::time::Instant;

    #[derive(Debug)]
    pub struct SystemTimer;

    impl SystemTimer {
        pub fn new() -> io::Result<Self> {
            Ok(SystemTimer)
        }

        pub async fn sleep_until(&mut self, instant: Instant) {
            tokio::time::sleep_until(instant.into()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use tokio::task::LocalSet;

    use super::*;

    #[tokio::test]
    async fn interrupted_waits_share_one_alarm() {
        let body = async {
            let timer = ThreadTimer::start().unwrap();
            let later = Instant::now() + Duration::from_secs(3600);
            for micros in [0, 300, 2000] {
                let due = Instant::now() + Duration::from_micros(micros);
                tokio::select! {
                    biased;
                    () = timer.sleep_until(later) => panic!("an hour too early"),
                    () = std::future::ready(()) => {}
                }
                timer.sleep_until(due).await;
                assert!(Instant::now() >= due);
            }
            assert_eq!(timer.queue.alarms.borrow().len(), 1);
        };
        LocalSet::new().run_until(body).await;
    }

    #[tokio::test]
    async fn waiting_tasks_wake_in_the_order_of_due_times() {
        let body = async {
            let timer = ThreadTimer::start().unwrap();
            let woken = Rc::new(RefCell::new(Vec::new()));
            let start = Instant::now();
            let tasks = [30, 20, 10].map(|millis| {
                let timer = timer.clone();
                let woken = woken.clone();
                spawn_local(async move {
                    timer.sleep_until(start + Duration::from_millis(millis)).await;
                    woken.borrow_mut().push(millis);
                })
            });
            for task in tasks {
                task.await.unwrap();
            }
            assert_eq!(*woken.borrow(), [10, 20, 30]);
        };
        LocalSet::new().run_until(body).await;
    }
}
