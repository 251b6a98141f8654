//! A timer with microsecond precision, for the requests of an open loop. Tokio's timer counts whole
//! milliseconds, which is longer than a read takes. On Linux this timer uses a timerfd. Each
//! timerfd is an open file, so all clients of a thread share one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Poll, Waker};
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
pub struct Timer {
    queue: Rc<WakerQueue>,
    /// Ends when the last handle is dropped.
    _task: Rc<AbortOnDropHandle<()>>,
}

impl Timer {
    /// Starts the timer's task. Must be called on a `LocalSet`.
    pub fn start() -> io::Result<Self> {
        let (system, queue) = (SystemTimer::new()?, Rc::new(WakerQueue::default()));
        let task = spawn_local(wake_when_due(system, queue.clone()));
        Ok(Timer { queue, _task: Rc::new(AbortOnDropHandle::new(task)) })
    }

    /// Returns at `instant` or shortly after it. The future can be dropped at any time.
    pub async fn sleep_until(&self, instant: Instant) {
        let mut entry = None;
        poll_fn(|cx| {
            if Instant::now() >= instant {
                return Poll::Ready(());
            }
            let entry = entry.get_or_insert_with(|| QueueEntry::new(&self.queue, instant));
            entry.set_waker(cx.waker());
            Poll::Pending
        })
        .await;
    }
}

#[derive(Debug, Default)]
struct WakerQueue {
    /// Sorted by due time. The number makes keys with the same due time distinct.
    wakers: RefCell<BTreeMap<(Instant, u64), Waker>>,
    last_number: Cell<u64>,
    /// Notified when a new entry is due before all others.
    first_changed: Notify,
}

/// A task's entry in the queue. Dropping it removes the waker.
struct QueueEntry<'a> {
    queue: &'a WakerQueue,
    key: (Instant, u64),
}

impl<'a> QueueEntry<'a> {
    fn new(queue: &'a WakerQueue, due: Instant) -> Self {
        let number = queue.last_number.get() + 1;
        queue.last_number.set(number);
        QueueEntry { queue, key: (due, number) }
    }

    fn set_waker(&self, waker: &Waker) {
        let mut wakers = self.queue.wakers.borrow_mut();
        if wakers.first_key_value().is_none_or(|(first, _)| self.key < *first) {
            self.queue.first_changed.notify_one();
        }
        wakers.insert(self.key, waker.clone());
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.queue.wakers.borrow_mut().remove(&self.key);
    }
}

/// Wakes each task in the queue when it is due. Never returns.
async fn wake_when_due(mut timer: SystemTimer, queue: Rc<WakerQueue>) {
    loop {
        let now = Instant::now();
        let next = loop {
            let mut wakers = queue.wakers.borrow_mut();
            let Some(first) = wakers.first_entry() else { break None };
            if first.key().0 > now {
                break Some(first.key().0);
            }
            first.remove().wake();
        };
        let due = async {
            match next {
                Some(instant) => timer.sleep_until(instant).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = queue.first_changed.notified() => {}
            () = due => {}
        }
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::os::fd::OwnedFd;
    use std::time::Instant;

    use rustix::io::{Errno, read};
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
            let tv_nsec = i64::from(left.subsec_nanos().max(u32::from(left.as_secs() == 0)));
            let it_value = Timespec { tv_sec: left.as_secs() as i64, tv_nsec };
            let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
            timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &Itimerspec { it_interval, it_value })?;
            loop {
                let mut ready = self.0.readable().await?;
                match read(self.0.get_ref(), &mut [0; 8]) {
                    Ok(_) => return Ok(()),
                    Err(Errno::AGAIN) => ready.clear_ready(),
                    Err(error) => return Err(error.into()),
                }
            }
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
    async fn dropped_wait_leaves_no_waker() {
        let body = async {
            let timer = Timer::start().unwrap();
            for micros in [0, 300, 2000] {
                let due = Instant::now() + Duration::from_micros(micros);
                tokio::select! {
                    biased;
                    () = timer.sleep_until(due + Duration::from_secs(3600)) => panic!("an hour too early"),
                    () = std::future::ready(()) => {}
                }
                timer.sleep_until(due).await;
                assert!(Instant::now() >= due);
            }
            assert!(timer.queue.wakers.borrow().is_empty());
        };
        LocalSet::new().run_until(body).await;
    }

    #[tokio::test]
    async fn waiting_tasks_wake_in_the_order_of_due_times() {
        let body = async {
            let (timer, woken) = (Timer::start().unwrap(), Rc::new(RefCell::new(Vec::new())));
            let start = Instant::now();
            let tasks = [30, 20, 10].map(|millis| {
                let (timer, woken) = (timer.clone(), woken.clone());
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
