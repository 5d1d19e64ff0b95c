//! Runs several functions in alternation, each on a thread of its own.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

/// The positions of the functions that have not returned. Only the first of them runs.
struct Queue {
    positions: Mutex<VecDeque<usize>>,
    changed: Condvar,
}

/// One function's place in the queue, which it leaves on drop.
pub(super) struct Turn {
    queue: Arc<Queue>,
    position: usize,
}

impl Turn {
    /// Returns after each other function has had one turn.
    pub(super) fn pass(&self) {
        self.update(|positions| positions.rotate_left(1));
        self.wait();
    }

    fn update(&self, change: impl FnOnce(&mut VecDeque<usize>)) {
        change(&mut self.queue.positions.lock().unwrap_or_else(PoisonError::into_inner));
        self.queue.changed.notify_all();
    }

    fn wait(&self) {
        let positions = self.queue.positions.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.queue.changed.wait_while(positions, |positions| positions[0] != self.position));
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.update(|positions| positions.retain(|position| *position != self.position));
    }
}

/// Calls `run` for each position below `count`, and returns the results in that order.
pub(super) fn run_in_turns<T: Send>(count: usize, run: impl Fn(usize, Turn) -> T + Sync) -> Vec<T> {
    let queue = Arc::new(Queue { positions: Mutex::new((0..count).collect()), changed: Condvar::new() });
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..count).map(|position| {
            let (turn, run) = (Turn { queue: Arc::clone(&queue), position }, &run);
            scope.spawn(move || {
                turn.wait();
                run(position, turn)
            })
        }));
        threads.into_iter().map(|thread| thread.join().expect("the workload succeeds")).collect()
    })
}
