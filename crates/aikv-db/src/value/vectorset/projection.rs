//! The matrix with which `VADD ... REDUCE` lowers the dimension of vectors.

use crate::budget::{Budget, Exceeded};
use aikv_collections::shared::{Share, SharedBytes};
use aikv_sys::simd::{Term, sum_f32, vectorized};

/// Applying a matrix is charged to the request budget only for the bytes beyond this size. A matrix of this
/// size costs about as much as linking an element into the graph.
const FREE_MATRIX_BYTES: usize = 4 << 20;
/// The bytes of a matrix that can be applied in one step of the budget.
const APPLIED_BYTES_PER_STEP: usize = 64;

/// The matrix with which `VADD REDUCE` maps vectors to fewer dimensions.
#[derive(Clone)]
pub struct Projection {
    input_dim: usize,
    /// One row per output component, as little-endian `f32`.
    matrix: SharedBytes,
}

impl Share for Projection {
    fn share(&self) -> Projection {
        Projection { matrix: self.matrix.share(), ..*self }
    }
}

impl Projection {
    fn matrix_bytes(input_dim: usize, output_dim: usize) -> usize {
        input_dim * output_dim * size_of::<f32>()
    }

    /// Builds the same matrix as Redis 8.8: the top left corner of a Hadamard matrix.
    ///
    /// # Errors
    /// Fails if the matrix does not fit in the budget. Each entry costs one step.
    pub fn new(input_dim: usize, output_dim: usize, budget: &Budget) -> Result<Projection, Exceeded> {
        budget.check_block(Self::matrix_bytes(input_dim, output_dim))?;
        budget.reserve(Self::matrix_bytes(input_dim, output_dim))?;
        budget.charge(input_dim * output_dim)?;
        let scale = 1.0 / (input_dim as f32).sqrt();
        let entries = [scale, -scale].map(f32::to_le_bytes);
        let mut matrix = Vec::with_capacity(input_dim * output_dim);
        for row in 0..output_dim {
            matrix.extend((0..input_dim).map(|column| entries[(row & column).count_ones() as usize % 2]));
        }
        Ok(Projection { input_dim, matrix: SharedBytes::new(matrix.into_flattened().into()) })
    }

    /// Uses a saved matrix. Returns `None` if it has the wrong size.
    pub(super) fn from_matrix(input_dim: usize, output_dim: usize, matrix: Vec<u8>) -> Option<Projection> {
        let is_valid = matrix.len() == Self::matrix_bytes(input_dim, output_dim);
        is_valid.then(|| Projection { input_dim, matrix: SharedBytes::new(matrix.into()) })
    }

    /// Returns the dimension of the vectors that clients send.
    pub fn input_dim(&self) -> usize {
        self.input_dim
    }

    pub(super) fn matrix(&self) -> &[u8] {
        &self.matrix
    }

    /// Projects a vector that has the input dimension.
    ///
    /// # Errors
    /// Fails if the matrix is too large for the remaining budget.
    pub fn apply(&self, vector: &[f32], budget: &Budget) -> Result<Vec<f32>, Exceeded> {
        budget.charge(self.matrix.len().saturating_sub(FREE_MATRIX_BYTES) / APPLIED_BYTES_PER_STEP)?;
        let input: Vec<u8> = vector.iter().flat_map(|x| x.to_le_bytes()).collect();
        let dot = |row| vectorized!(simd => sum_f32(simd, Term::Product, row, &input));
        Ok(self.matrix.chunks_exact(input.len()).map(dot).collect())
    }
}
