//! [`Views`], which adds readers to the model test of a type.

use super::Share;
use crate::testing::Random;
use std::mem::replace;
use std::thread::{self, JoinHandle};

/// Read views of different ages, each with the contents `C` that it must keep.
pub struct ReadViews<T, C: PartialEq> {
    contents: fn(&T) -> C,
    open: Vec<(T, C)>,
    readers: Vec<JoinHandle<bool>>,
    random: Random,
}

impl<T: Share + Send + 'static, C: PartialEq + Send + 'static> ReadViews<T, C> {
    /// `contents` reads everything in a value.
    pub fn new(contents: fn(&T) -> C) -> Self {
        ReadViews { contents, open: Vec::new(), readers: Vec::new(), random: Random::from_env() }
    }

    /// Takes a read view of `owner` about once in `period` calls. As often, passes a random read view to
    /// a thread that checks and drops it while the caller goes on writing.
    pub fn step(&mut self, owner: &mut T, period: u64) {
        let contents = self.contents;
        match self.random.below(period) {
            0 => {
                let expected = contents(owner);
                self.open.push((replace(owner, owner.share()), expected));
            }
            1 if !self.open.is_empty() => {
                let at = self.random.below(self.open.len() as u64) as usize;
                let (view, expected) = self.open.swap_remove(at);
                self.readers.push(thread::spawn(move || contents(&view) == expected));
            }
            _ => {}
        }
    }
}

impl<T, C: PartialEq> Drop for ReadViews<T, C> {
    fn drop(&mut self) {
        let are_open_intact = self.open.iter().all(|(view, expected)| (self.contents)(view) == *expected);
        let were_ended_intact = self.readers.drain(..).all(|reader| reader.join().unwrap_or(false));
        assert!(thread::panicking() || (are_open_intact && were_ended_intact), "a view has changed");
    }
}
