//! The *axis* of an index: a direction that many of its vectors share.
//!
//! The error of an 8-bit code is proportional to the largest component. A large component or a mean that all
//! vectors have in common therefore hides the differences between them. With an axis, a code keeps the
//! vector's coordinate on the axis as a float, and quantizes only the *residual*, which is perpendicular to
//! the axis. Unlike the subtraction of a mean, this does not harm the vectors that lack the shared part.

use crate::NodeId;
use crate::kernels::{self, divide, dot, length};
use std::sync::Arc;

/// The rounds in which [`Axis::fit`] moves toward the densest group of vectors.
const FITTING_ROUNDS: usize = 3;

/// A unit vector. The default is no axis, with which a residual is the whole vector.
#[derive(Clone, Default)]
pub(crate) struct Axis(Option<Arc<[f32]>>);

/// A stored vector that takes part in the choice of an axis.
pub(crate) struct Sample {
    /// The vector, scaled to unit length.
    pub(crate) direction: Vec<f32>,
    /// The error bound of the vector's code, relative to the size of the vector.
    pub(crate) looseness: f32,
}

impl Axis {
    /// Returns the direction of the largest group of similar samples, preferring those with loose codes.
    pub(crate) fn fit(samples: &[Sample]) -> Option<Axis> {
        let mut axis = weighted_direction(samples, |sample| sample.looseness.powi(2))?;
        for _ in 0..FITTING_ROUNDS {
            axis = weighted_direction(samples, |sample| (dot(&sample.direction, &axis) as f32).powi(3))?;
        }
        Some(Axis(Some(axis.into())))
    }

    #[inline]
    pub(crate) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn is_same(&self, other: &Axis) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    fn components(&self) -> &[f32] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Replaces a vector with its residual, and returns its coordinate.
    pub(crate) fn split(&self, vector: &mut [f32]) -> f32 {
        let Some(axis) = &self.0 else { return 0.0 };
        let coordinate = dot(vector, axis);
        for (x, unit) in vector.iter_mut().zip(axis.iter()) {
            *x = (f64::from(*x) - coordinate * f64::from(*unit)) as f32;
        }
        coordinate as f32
    }

    /// Reverses [`Axis::split`].
    pub(crate) fn join(&self, residual: &mut [f32], coordinate: f32) {
        add_scaled(residual, self.components(), coordinate);
    }

    /// Returns the dot product with a vector of signed bytes.
    pub(crate) fn dot_bytes(&self, bytes: &[u8]) -> f32 {
        self.0.as_ref().map_or(0.0, |axis| kernels::dot_bytes(axis, bytes))
    }
}

fn add_scaled(total: &mut [f32], vector: &[f32], factor: f32) {
    for (total, x) in total.iter_mut().zip(vector) {
        *total += factor * x;
    }
}

/// Returns `None` if there are no samples, or if they cancel out.
fn weighted_direction(samples: &[Sample], weight: impl Fn(&Sample) -> f32) -> Option<Vec<f32>> {
    let mut total = vec![0.0; samples.first()?.direction.len()];
    for sample in samples {
        add_scaled(&mut total, &sample.direction, weight(sample));
    }
    let norm = Some(length(&total)).filter(|norm| norm.is_normal())?;
    divide(&mut total, norm);
    Some(total)
}

/// The position of one code relative to the axes of its index.
#[derive(Clone, Copy, Default)]
pub(crate) struct Placement {
    pub(crate) coordinate: f32,
    /// True if the code still refers to the previous axis.
    pub(crate) is_outdated: bool,
}

/// The axis of an index and the [`Placement`] of each row. A change of the axis makes all rows *outdated*.
/// Each row refers to the previous axis until it is written again. Allocates nothing before the first axis.
#[derive(Clone, Default)]
pub(crate) struct Axes {
    current: Axis,
    previous: Axis,
    /// The dot product of `current` and `previous`.
    alignment: f32,
    coordinates: Vec<f32>,
    /// A bitmap of the outdated rows, whose last word is not zero.
    outdated: Vec<u64>,
}

impl Axes {
    #[inline]
    pub(crate) fn current(&self) -> &Axis {
        &self.current
    }

    #[inline]
    pub(crate) fn of(&self, placement: Placement) -> &Axis {
        if placement.is_outdated { &self.previous } else { &self.current }
    }

    pub(crate) fn alignment(&self) -> f32 {
        self.alignment
    }

    /// Makes the rows in the bitmap `live` outdated. No row may be outdated already.
    pub(crate) fn change(&mut self, axis: Axis, live: &[u64], rows: usize) {
        self.previous = std::mem::replace(&mut self.current, axis);
        self.alignment = self.previous.0.as_ref().map_or(0.0, |it| dot(it, self.current.components()) as f32);
        if !self.previous.is_set() {
            self.coordinates = vec![0.0; rows];
        }
        self.outdated = live.to_vec();
        self.trim();
    }

    #[inline(always)]
    pub(crate) fn placement(&self, id: NodeId) -> Placement {
        let Some(&coordinate) = self.coordinates.get(id.index()) else { return Placement::default() };
        let word = self.outdated.get(id.index() / 64);
        Placement { coordinate, is_outdated: word.is_some_and(|word| (word >> (id.index() % 64)) & 1 == 1) }
    }

    /// Overwrites a row, or appends one if `id` is the next ID.
    pub(crate) fn set(&mut self, id: NodeId, placement: Placement) {
        if !self.current.is_set() {
            return;
        }
        if id.index() == self.coordinates.len() {
            self.coordinates.push(0.0);
        }
        self.coordinates[id.index()] = placement.coordinate;
        if let Some(word) = self.outdated.get_mut(id.index() / 64) {
            let bit = id.index() % 64;
            *word = *word & !(1 << bit) | u64::from(placement.is_outdated) << bit;
        }
        self.trim();
    }

    /// Removes a row and moves the last row into its place.
    pub(crate) fn swap_remove(&mut self, id: NodeId) {
        let Some(last) = self.coordinates.len().checked_sub(1).map(|last| NodeId(last as u32)) else {
            return;
        };
        self.set(id, self.placement(last));
        self.set(last, Placement::default());
        self.coordinates.pop();
        if self.coordinates.len() < self.coordinates.capacity() / 4 {
            self.coordinates.shrink_to_fit();
        }
    }

    fn trim(&mut self) {
        while self.outdated.pop_if(|word| *word == 0).is_some() {}
        if self.outdated.is_empty() {
            (self.outdated, self.previous) = (Vec::new(), Axis::default());
        }
    }

    #[inline]
    pub(crate) fn last_outdated(&self) -> Option<NodeId> {
        let word = self.outdated.last()?;
        Some(NodeId(64 * (self.outdated.len() as u32 - 1) + word.ilog2()))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let floats = self.current.components().len() + self.previous.components().len();
        (floats + self.coordinates.capacity()) * size_of::<f32>()
            + self.outdated.capacity() * size_of::<u64>()
    }
}
