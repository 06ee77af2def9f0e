//! The threads that serve connections, and those that run actors.

use std::io;
use std::sync::Arc;

use actix::fut::{ActorFutureExt as _, wrap_future};
use actix::{Actor, Addr, Arbiter, ArbiterHandle, AsyncContext as _, Context, System};
use tokio::runtime::Builder;

/// Where the write path, the watch hub and the actors that talk to peers run.
#[derive(Clone, Debug, Default)]
pub enum Threads {
    /// On their own threads.
    #[default]
    Own,
    /// On the only thread that serves connections. A hop between threads costs more than the rest of a write,
    /// so this makes writes faster as long as one thread is enough: on small machines. With one client on two
    /// cores, the p50 latency of a put fell from 551 to 413 microseconds.
    Shared(ArbiterHandle),
}

/// Connection tasks that run before the actors on the same thread get their turn. With tokio's default (61)
/// one busy connection delays every step of every write.
const TASKS_PER_TURN: u32 = 4;
/// One of so many tasks is one that another thread has woken, for example with the response to a long read. With tokio's
/// default (31) that connection misses several turns of the others.
const TASKS_PER_REMOTE_WAKE: u32 = 2;

/// Runs a server with `threads` threads for its connections. `server` gets the threads to use for its
/// pipeline.
///
/// # Errors
/// The operating system cannot start a thread.
pub fn serve_on<S: Future>(threads: usize, server: impl FnOnce(Threads) -> S) -> io::Result<S::Output> {
    let mut builder = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    if threads == 1 {
        builder.event_interval(TASKS_PER_TURN).global_queue_interval(TASKS_PER_REMOTE_WAKE);
    }
    builder.worker_threads(threads).thread_name("serve").enable_all();
    let runtime = Arc::new(builder.build()?);
    let outcome = match threads {
        1 => System::with_tokio_rt(|| Arc::clone(&runtime))
            .block_on(async { server(Threads::Shared(Arbiter::current())).await }),
        _ => runtime.block_on(server(Threads::Own)),
    };
    // The server has waited for its tasks as long as it wants to; the rest is dropped.
    if let Some(runtime) = Arc::into_inner(runtime) {
        runtime.shutdown_background();
    }
    Ok(outcome)
}

/// The most keys that one step of a write may handle on a thread that serves connections. A delete or
/// the end of a lease can have any number of keys.
pub const INLINE_KEYS_MAX: usize = 4096;

/// Runs long work of an actor on a blocking thread, and `then` with its result. The actor handles no message meanwhile, but
/// the other tasks of its thread continue.
pub(crate) fn offload<A: Actor<Context = Context<A>>, R: Send + 'static>(
    context: &mut Context<A>,
    work: impl FnOnce() -> R + Send + 'static,
    then: impl FnOnce(&mut A, R, &mut Context<A>) + 'static,
) {
    context.wait(wrap_future(tokio::task::spawn_blocking(work)).map(|result, actor, context| match result {
        Ok(result) => then(actor, result, context),
        Err(error) => assert!(error.is_cancelled(), "{error}"),
    }));
}

/// Starts actors: on an arbiter's thread in production, on the caller's thread in a simulation.
pub(crate) trait Executor: Clone + Send + Sync + 'static {
    /// Whether actors may start threads of their own. In a simulation every step must happen in its order.
    const ALLOWS_THREADS: bool;

    fn start<A: Actor<Context = Context<A>>>(&self, make: impl FnOnce() -> A + Send + 'static) -> Addr<A>;

    /// Runs a task beside the actors.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
}

/// The thread of an actix arbiter.
#[derive(Clone)]
pub(crate) struct OnArbiter(pub(crate) ArbiterHandle);

impl Executor for OnArbiter {
    const ALLOWS_THREADS: bool = true;

    fn start<A: Actor<Context = Context<A>>>(&self, make: impl FnOnce() -> A + Send + 'static) -> Addr<A> {
        A::start_in_arbiter(&self.0, |_| make())
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(task);
    }
}

/// The thread of the caller.
#[derive(Clone)]
pub(crate) struct CurrentThread;

impl Executor for CurrentThread {
    const ALLOWS_THREADS: bool = false;

    fn start<A: Actor<Context = Context<A>>>(&self, make: impl FnOnce() -> A + Send + 'static) -> Addr<A> {
        make().start()
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        actix_rt::spawn(task);
    }
}

/// The executors of the groups of actors.
#[derive(Clone)]
pub(crate) struct Executors<E> {
    pub(crate) write_path: E,
    pub(crate) watch_hub: E,
    /// For the lease actor and the compactor.
    pub(crate) timers: E,
    /// For the actors that talk to other members.
    pub(crate) peers: E,
}
