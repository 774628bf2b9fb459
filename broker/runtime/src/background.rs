//! Threads for long work that no message waits for: lists, scrapes, statistics of other nodes.
//!
//! They give way to the node's other threads, and still get a share of a busy processor: operators
//! look most when a node is overloaded. Work that holds the lane's lock does not belong here.

mod migration;
mod yielding;

use std::cell::Cell;
use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;
pub use warren_platform::Priority as Class;

pub use self::migration::{continue_on, migrating};
pub use self::yielding::{yield_point, yielding};

/// Only their pools of blocking threads are used.
static POOL: LazyLock<Option<Runtime>> = LazyLock::new(|| pool("background", Class::Batch));
static IDLE_POOL: LazyLock<Option<Runtime>> = LazyLock::new(|| pool("idle", Class::Idle));

thread_local! {
    /// `None` for a thread of neither pool.
    static CLASS: Cell<Option<Class>> = const { Cell::new(None) };
}

fn pool(name: &str, class: Class) -> Option<Runtime> {
    let mut builder = Builder::new_current_thread();
    builder.thread_name(name).on_thread_start(move || {
        CLASS.set(Some(class));
        warren_platform::lower_priority(class);
    });
    // Idle threads take little, and are to keep away from locks.
    #[cfg(target_env = "gnu")]
    if matches!(class, Class::Batch) {
        builder.on_thread_stop(crate::allocator::leave_heap);
    }
    builder.build().ok()
}

/// As `tokio::task::spawn_blocking`: the work has the caller's runtime, with its timers.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    spawn_on(Class::Batch, work)
}

fn spawn_on<T: Send + 'static>(
    class: Class,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let pool = match class {
        Class::Batch => POOL.as_ref(),
        Class::Idle => IDLE_POOL.as_ref(),
    };
    let caller = Handle::current();
    let pool = pool.map_or(&caller, Runtime::handle).clone();
    pool.spawn_blocking(move || {
        let _entered = caller.enter();
        work()
    })
}

/// A value that is freed in the background, whoever drops it: thousands of rows take milliseconds.
pub struct Freed<T: Send + 'static> {
    value: Option<T>,
    /// Where it was made: the runtime of a pool runs no tasks.
    runtime: Option<Handle>,
}

impl<T: Send> Freed<T> {
    pub fn new(value: T) -> Self {
        Self {
            value: Some(value),
            runtime: Handle::try_current().ok(),
        }
    }
}

impl<T: Send> Deref for Freed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("is there until it is dropped")
    }
}

impl<T: Send> DerefMut for Freed<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.value.as_mut().expect("is there until it is dropped")
    }
}

impl<T: Send> Drop for Freed<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        match (CLASS.get(), POOL.as_ref(), &self.runtime) {
            (None, Some(pool), _) => drop(pool.spawn_blocking(move || drop(value))),
            // Another thread asks the pool: one that this one started would stay idle for good.
            (Some(Class::Idle), _, Some(caller)) => {
                drop(caller.spawn(async { drop(spawn(|| drop(value))) }));
            }
            _ => drop(value),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::{Class, spawn_on};

    fn policy() -> i32 {
        // SAFETY: the call has no pointers.
        unsafe { libc::sched_getscheduler(0) }
    }

    #[tokio::test]
    async fn its_work_has_timers() {
        let timer = super::spawn(|| drop(tokio::time::timeout(Default::default(), async {})));
        timer.await.expect("has not panicked");
    }

    #[tokio::test]
    async fn what_is_freed_there_is_dropped_by_a_thread_that_gives_way() {
        struct Rows(tokio::sync::mpsc::UnboundedSender<i32>);
        impl Drop for Rows {
            fn drop(&mut self) {
                self.0.send(policy()).expect("is waited for");
            }
        }
        let (sender, mut dropped) = tokio::sync::mpsc::unbounded_channel();
        let [here, there] = [sender.clone(), sender].map(|it| super::Freed::new(Rows(it)));
        drop(here);
        // Nobody waits for it any more when it ends, as when the reader of a list has left.
        let (go, gone) = std::sync::mpsc::channel();
        drop(spawn_on(Class::Idle, move || (gone.recv(), there)));
        go.send(()).expect("is waited for");
        for _ in 0..2 {
            let by = tokio::time::timeout(std::time::Duration::from_secs(60), dropped.recv());
            assert_eq!(by.await, Ok(Some(libc::SCHED_BATCH)));
        }
    }

    #[tokio::test]
    async fn its_threads_alone_give_way() {
        let before = policy();
        let there = super::spawn(policy).await.expect("runs");
        assert_eq!((there, policy()), (libc::SCHED_BATCH, before));
        let idle = spawn_on(Class::Idle, policy).await.expect("runs");
        assert_eq!(idle, libc::SCHED_IDLE);
    }
}
